"""libffnccl.so against NCCL's wheels, and under a C program on the CUDA stand-in."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import firefly
import pytest
import torch
from cuda_standin.__main__ import build, cuda_includes

HERE = Path(__file__).resolve().parent
SOURCE = HERE.parents[1] / "reduce/nccl/src"
LIBRARY = Path(firefly.__file__).with_name("libffnccl.so")
PACKAGES = Path(torch.__file__).parents[1]

pytestmark = pytest.mark.skipif(not torch.version.cuda, reason="CPU build of torch: NCCL'S ROUTES WERE NOT TESTED")


def exported(library):
    symbols = subprocess.run(["nm", "-D", "--defined-only", library], check=True, capture_output=True, text=True)
    return set(re.findall(r" [TW] (nccl\w+)", symbols.stdout))


def widths(arguments, integers):
    """One letter for each argument: i for a 32-bit integer, p for a pointer or a size."""
    return "".join("i" if re.search(integers, each) and "*" not in each else "p" for each in arguments.split(",") if each.strip())


def our_signatures():
    """Of the functions that the library exports or calls."""
    text = "".join(path.read_text() for path in SOURCE.glob("*.rs"))
    declared = re.findall(r'(?:extern "C" fn |real!\()(nccl\w+)\(([^()]*)\)', text)
    signatures = {(name, widths(arguments, "c_int")) for name, arguments in declared}
    signatures |= {(name, widths(arguments, "c_int")) for name, arguments in re.findall(r"^    (nccl\w+)\((.*?)\)", text, re.MULTILINE)}
    for plain, configured, arguments in re.findall(r"\[(nccl\w+) ?(\w*)\] \((.*)\)", text):
        signatures |= {(plain, widths(arguments, "c_int") + "pp"), (configured or plain, widths(arguments, "c_int") + "pp" + "p" * bool(configured))}
    for plain, configured, op in re.findall(r"(nccl\w+) \| (nccl\w+)\((op)?\)", text):
        signatures |= {(plain, f"pppi{'i' * bool(op)}pp"), (configured, f"pppi{'i' * bool(op)}ppp")}
    return signatures


def compare_with(nccl):
    header = re.sub(r"/\*.*?\*/|//[^\n]*", "", (nccl / "include/nccl.h").read_text(), flags=re.DOTALL)
    theirs = {
        name: widths(arguments, r"\b(int|ncclDataType_t|ncclRedOp_t)\b")
        for name, arguments in re.findall(r"(?:ncclResult_t|char\*)\s+(nccl\w+)\(([^()]*)\);", header)
    }
    ours, symbols = our_signatures(), exported(nccl / "lib/libnccl.so.2")
    assert exported(LIBRARY) <= {name for name, _ in ours}
    assert {(name, theirs[name]) for name, _ in ours if name in symbols} == {each for each in ours if each[0] in symbols}
    assert {name for name, _ in ours if name not in exported(LIBRARY)} <= symbols, "functions that are only called"
    # A call with a stream that is not wrapped would lose its order. One-sided operations have none.
    with_stream = set(re.findall(r"\s(nccl\w+)\([^()]*cudaStream_t[^()]*\);", header))
    assert with_stream - exported(LIBRARY) <= {"ncclPutSignal", "ncclSignal", "ncclWaitSignal"}
    constants = dict(re.findall(r"(nccl\w+)\s*=\s*(\d+)", header))
    for names in (
        "Int8 Uint8 Int32 Uint32 Int64 Uint64 Float16 Float32 Float64 Bfloat16",
        "Sum Prod Max Min Avg",
        "Success UnhandledCudaError SystemError InternalError InvalidArgument InvalidUsage RemoteError InProgress",
    ):
        assert [int(constants[f"nccl{name}"]) for name in names.split()] == list(range(len(names.split())))
    oldest, newest = map(int, re.search(r"(\d+)\.\.=(\d+)", (SOURCE / "nccl.rs").read_text()).groups())
    assert oldest <= int(re.search(r"define NCCL_VERSION_CODE (\d+)", header)[1]) <= newest


def test_the_signatures_are_those_of_torchs_nccl():
    compare_with(PACKAGES / "nvidia/nccl")


@pytest.mark.slow
@pytest.mark.parametrize("version", ["2.18.1", "2.27.3"])
def test_the_signatures_are_those_of_an_old_nccl(version, tmp_path):
    download = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "-d", tmp_path]
    subprocess.run([*download, f"nvidia-nccl-cu12=={version}"], check=True)
    zipfile.ZipFile(next(tmp_path.glob("*.whl"))).extractall(tmp_path)
    compare_with(tmp_path / "nvidia/nccl")


def test_the_real_nccl_is_found_when_it_is_not_global():
    """Without a GPU, NCCL can still count the levels of a batch."""
    script = (
        f"import ctypes; ctypes.CDLL({str(PACKAGES / 'nvidia/nccl/lib/libnccl.so.2')!r}); ours = ctypes.CDLL(None);"
        "print(ours.ncclGroupStart(), ours.ncclGroupEnd(), ours.ncclGroupEnd())"
    )
    environment = os.environ | {"LD_PRELOAD": str(LIBRARY)}
    result = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True)
    assert (result.stdout, result.stderr) == ("0 0 5\n", "")


def test_the_real_nccl_leaves_the_offers_bytes_of_an_id_unused():
    script = (
        f"import ctypes; real = ctypes.CDLL({str(PACKAGES / 'nvidia/nccl/lib/libnccl.so.2')!r})\n"
        "for library in real, ctypes.CDLL(None):\n"
        "    id = ctypes.create_string_buffer(128)\n"
        "    print(library.ncclGetUniqueId(id), any(id[:64]), id[64:].strip(b'\\0 ').decode())"
    )
    environment = os.environ | {"LD_PRELOAD": str(LIBRARY), "FIREFLY_NCCL": "nccl", "NCCL_SOCKET_IFNAME": "lo"}
    result = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True)
    assert result.stdout == '0 True \n0 True {"Err":"Forced"}\n', result.stderr


def compiled(name, directory):
    """It is linked against the real libraries, which the stand-in then overrides."""
    output = directory.mktemp("nccl") / name
    libraries = [PACKAGES / "nvidia/nccl/lib/libnccl.so.2", next(PACKAGES.glob("nvidia/*/lib/libcudart.so.*"))]
    options = [*(f"-isystem{path}" for path in cuda_includes(PACKAGES)), *(f"-Wl,-rpath,{path.parent}" for path in libraries)]
    subprocess.run(["cc", "-Wall", "-Werror", "-fPIC", HERE / f"{name}.c", "-o", output, *options, *libraries], check=True)
    return output


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return compiled("nccl_program", tmp_path_factory)


@pytest.fixture(scope="module")
def random_programs(tmp_path_factory):
    return compiled("nccl_random_programs", tmp_path_factory)


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("mode", ["without the library", "nccl", "auto", "ffreduce", "verify"])
def test_random_programs_behave_as_without_the_library(mode, ranks, random_programs, tmp_path):
    """FIREFLY_GPU_SEEDS is a number of seeds, or a range such as 17:18."""
    seeds = range(*map(int, os.environ.get("FIREFLY_GPU_SEEDS", "20").split(":")))
    routed = mode in ("ffreduce", "verify")
    variables = {
        "LD_PRELOAD": f"{'' if mode == 'without the library' else LIBRARY} {build()}",
        "FIREFLY_CUDA_STANDIN": str(tmp_path),
        "FIREFLY_GPU_THRESHOLDS": str(tmp_path / "missing"),
        "FIREFLY_NCCL": mode,
        "FIREFLY_NCCL_MIN_BYTES": "1000",
        "MASTER_ADDR": "127.0.0.1",
    }
    command = [random_programs, *map(str, (ranks, seeds.start, seeds.stop, int(routed)))]
    result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert bool(re.search(r"ffnccl: (ffreduce|both \(verified\)): ", result.stderr)) == routed or len(seeds) < 20


def run(program, directory, mode, scenarios, without_library=(), **variables):
    """The output and the log of each rank."""
    processes = []
    for rank, scenario in enumerate(scenarios):
        preload = f"{'' if rank in without_library else LIBRARY} {build()}"
        own = {"LD_PRELOAD": preload, "FIREFLY_CUDA_STANDIN": str(directory), "FIREFLY_NCCL": mode, "RANK": str(rank)}
        own |= {"FIREFLY_NODE_ID": f"node{rank // 2}", "MASTER_ADDR": "127.0.0.1"}
        command = [program, str(rank), str(len(scenarios)), scenario]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        processes.append(subprocess.Popen(command, env=os.environ | own | variables, text=True, **pipes))
    try:
        return [process.communicate(timeout=120) for process in processes]
    finally:
        for process in processes:
            process.kill()


@pytest.mark.parametrize(
    ("mode", "line"),
    [
        ("nccl", "NCCL (forced): 6 calls, 42000004 bytes"),
        ("ffreduce", "ffreduce: 3 calls, 25200000 bytes"),
        ("verify", "both (verified): 3 calls, 25200000 bytes"),
    ],
)
def test_a_c_program_runs_unchanged_on_each_route(mode, line, program, tmp_path):
    results = run(program, tmp_path, mode, ["collectives"] * 3)
    assert [output for output, _ in results] == ["0 wrong\n"] * 3, results
    assert "NCCL (other operation): 2 calls" in results[0][1], "NCCL's own call in ncclBcast is not counted"
    assert f"ffnccl: {line}\n" in results[0][1] and "ffnccl:" not in results[1][1] + results[2][1]


@pytest.mark.parametrize("scenario", ["death-polled", "death-destroyed"])
def test_a_death_is_an_error_and_only_an_abort_releases_the_stream(scenario, program, tmp_path):
    for output, _ in run(program, tmp_path, "ffreduce", [scenario] * 3)[::2]:
        assert output.startswith("error 6: ") and "rank 1 died" in output, output


@pytest.mark.slow
def test_a_program_that_never_polls_ends_before_it_can_use_an_invalid_output(program, tmp_path):
    for output, log in run(program, tmp_path, "ffreduce", ["death"] * 3)[::2]:
        # On a busy machine, the rank may have died before the call, which then fails.
        assert output.startswith("error 6: ") or (not output and "exiting with 1" in log), (output, log)


@pytest.mark.parametrize(("mode", "without_library"), [("auto", 1), ("nccl", 1), ("ffreduce", 0)])
def test_without_an_offer_only_some_ranks_need_the_library(mode, without_library, program, tmp_path):
    variables = {"FIREFLY_GPU_THRESHOLDS": str(tmp_path / "missing")}
    results = run(program, tmp_path, mode, ["collectives"] * 2, [without_library], **variables)
    assert [output for output, _ in results] == ["0 wrong\n"] * 2, results


def test_nccls_file_configures_the_network_and_the_log(program, tmp_path):
    (tmp_path / "nccl.conf").write_text("NCCL_DEBUG=info\nNCCL_IB_HCA=nosuch\nNCCL_IB_QPS_PER_CONNECTION=4\n")
    log = run(program, tmp_path, "ffreduce", ["collectives"] * 3, NCCL_CONF_FILE=str(tmp_path / "nccl.conf"))[1][1]
    for text in (
        "NCCL_IB_HCA=nosuch matches no adapter",
        "have no effect on ffreduce: NCCL_IB_QPS_PER_CONNECTION\n",
        "transport shm+tcp",
        "all-reduce on ffreduce from 1048576 bytes",
    ):
        assert text in log, log


@pytest.mark.parametrize("scenario", ["collectives", "stall"])
def test_a_rank_without_the_library_is_an_error(scenario, program, tmp_path):
    output, log = run(program, tmp_path, "ffreduce", ["collectives", scenario], [1], FIREFLY_NCCL_TIMEOUT="1")[0]
    assert output.endswith(": 5\n") and "Every rank needs the same libffnccl.so" in log, (output, log)


def test_an_invalid_mode_is_an_error(program, tmp_path):
    for output, log in run(program, tmp_path, "yes", ["collectives"] * 2):
        assert output.endswith(": 5\n") and 'must be auto, ffreduce, nccl or verify, not "yes"' in log


def test_a_process_whose_nccl_calls_bypass_the_library_is_reported():
    environment = os.environ | {"LD_PRELOAD": f"{LIBRARY} {build()}", "WORLD_SIZE": "2", "RANK": "0"}
    for script, is_reported in (("pass", False), ("import ctypes; ctypes.CDLL(None).cudaSetDevice(0)", True)):
        result = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True)
        assert ("linked statically" in result.stderr) == is_reported
