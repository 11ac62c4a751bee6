"""Only migrations know the releases before the oldest one that a rolling upgrade supports."""

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# The versions 0.1.0 to 0.4.0, unless they are a part of an IP address or of a longer version.
OLD_RELEASE = re.compile(r"(?<![\d.])0\.[1-4]\.0(?!\.?\d)|\b[Rr]eleases? 0\.[1-4]\b(?!\.)|(?<![\d_])_?0_[1-4]_0(?!_?\d)")
OTHER_PROJECT = re.compile(r"(torchft|cniVersion)\W+[\d.]+")
ALLOWED_PATHS = [
    # Migrations, their tests and their fixtures.
    r"(^|/|_)migrat(e|ions?)(_tests)?(\.\w+$|/)",
    r"^cluster/node/src/config/keys-",
    r"^tests/data/",
    r"^tests/tests/all/stored\.rs$",
    # The protocol version table, and the recognition of the peers that it refuses.
    r"^(types|control)/src/protocol\.rs$",
    r"^(CHANGELOG\.md|docs/formats\.md|python/tests/test_old_releases\.py)$",
    # These have the versions of other projects.
    r"(^|/)(Cargo\.(toml|lock)|package-lock\.json|[\w-]*(constraints|requirements)[\w-]*\.txt)$",
    r"^(docs/dependencies\.md|net/src/verbs/ffi\.rs)$",
]
ALLOWED = re.compile("|".join(ALLOWED_PATHS))


def test_the_pattern_finds_only_releases() -> None:
    assert all(map(OLD_RELEASE.search, ["before 0.4.0.", "release 0.3 wrote", "a_client_of_0_3_0_gets"]))
    assert not any(map(OLD_RELEASE.search, ["10.1.0.1", "0.1.0.0/16", "0.5.0", "lr=0.1", "1.0.2.0", "10_1_0"]))


def test_only_migrations_name_old_releases() -> None:
    command = ["git", "grep", "-InE", "0[._][1-4]"]
    lines = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.split("\n")
    checked = [line for line in lines if not ALLOWED.search(line.partition(":")[0])]
    found = [line for line in checked if OLD_RELEASE.search(OTHER_PROJECT.sub("", line))]
    assert not found, "move these into a migration, or give the reason in today's terms:\n" + "\n".join(found)
