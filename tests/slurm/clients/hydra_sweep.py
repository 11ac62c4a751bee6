"""A Hydra application that records its parameter and its job."""

# mypy: disable-error-code="import-not-found"
import os
from pathlib import Path
from typing import Any

import hydra


@hydra.main(version_base=None)
def main(config: Any) -> None:
    Path(f"result-{config.rate}").write_text(os.environ["SLURM_ARRAY_TASK_ID"])


if __name__ == "__main__":
    main()
