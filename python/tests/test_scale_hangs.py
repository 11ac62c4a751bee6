"""Ways to hang a training job, and what the terminal says of each while it hangs.

`python python/tests/test_scale_hangs.py` prints the report for each cause; see docs/job-faults.md.
"""

import ctypes
import io
import multiprocessing
import os
import pdb  # noqa: T100 - what a person does to a rank
import re
import signal
import socket
import struct
import sys
import tempfile
import threading
import time
import traceback
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

import probed
import pytest
import torch
import torch._dynamo  # scale.start imports it: once here instead of in every rank
import torch.distributed as dist
from firefly import scale
from firefly.scale.hang import Hang, RankStatus, Reports, Traffic, Wait, explain, format_ranks
from harness import BACKEND, OURS, run, store_client
from torch.utils.data import DataLoader, Dataset

SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27


# The activities of a rank while the others are in an all-reduce. `gate` is a semaphore that is released when the wait
# has been reported.


def has_fewer_batches(gate):
    gate.acquire()


def is_stopped(gate):
    os.kill(os.getpid(), signal.SIGSTOP)


def is_in_pdb(gate):
    class Keyboard:
        def readline(self):
            gate.acquire()
            return "continue\n"

    pdb.Pdb(stdin=Keyboard(), stdout=io.StringIO(), nosigint=True, readrc=False).set_trace()
    print("goes on")


class Slow(Dataset):
    def __init__(self, gate):
        self.gate = gate

    def __len__(self):
        return 1

    def __getitem__(self, at):
        self.gate.acquire()
        return at


def waits_for_its_loader(gate):
    for _ in DataLoader(Slow(gate), num_workers=1):
        pass


def computes_for_long(gate):
    while not gate.acquire(block=False):
        torch.ones(500, 500) @ torch.ones(500, 500)


def waits_for_a_lock(gate):
    lock, taken = threading.Lock(), threading.Event()

    def write():
        with lock:
            taken.set()
            gate.acquire()

    threading.Thread(target=write, name="writer").start()
    taken.wait()
    lock.acquire()


def handles_an_exception(gate):
    try:
        raise ValueError("label 12 of 10")
    except ValueError:
        gate.acquire()


def is_cut_off(gate):
    """From now on the kernel drops all that comes to this process through TCP."""
    nothing = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF: return 0
    program = struct.pack("HxxxxxxQ", 1, ctypes.addressof(nothing))
    links = list(connections())
    assert links
    for link in links:
        link.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)

    def repair():
        gate.acquire()
        for link in links:
            link.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
            link.close()

    threading.Thread(target=repair).start()


def connections():
    """This process's own."""
    for name in os.listdir("/proc/self/fd"):
        try:
            link = socket.socket(fileno=os.dup(int(name)))
            if link.type == socket.SOCK_STREAM and link.getpeername()[1:]:
                yield link
        except OSError:  # no socket, or no connection
            pass


LATE = {
    "uneven data": (has_fewer_batches, "sleeps or waits"),
    "a stopped process": (is_stopped, "is stopped (`kill -CONT "),
    "a rank in `pdb`": (is_in_pdb, "is in a debugger"),
    "a data loader that waits": (waits_for_its_loader, "waits for its data loader"),
    "a rank that computes for long": (computes_for_long, "computes"),
    "a lock that another thread holds": (waits_for_a_lock, "its thread writer is at"),
    "an exception in one rank, whose handler waits": (handles_an_exception, "after ValueError: label 12 of 10"),
    "a cut link": (is_cut_off, " is down or slow: the ranks are in the operation, but no data arrives"),
}
OTHER_GROUP = "a rank that waits for another group's operation"


def share_of_a_core(seconds):
    """The CPU time of the hang monitor, as a share of one core."""
    (watcher,) = (thread for thread in threading.enumerate() if "hang monitor" in thread.name)
    used = int(Path(f"/proc/self/task/{watcher.native_id}/schedstat").read_text().split()[0])
    return used / 1e9 / seconds


def reports_of_late_ranks():
    """The report for each kind of hang. One group goes through all of them."""
    gates = {name: multiprocessing.Semaphore(0) for name in [OTHER_GROUP, *LATE]}
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def body(rank, terminal):
        # Rank 1 is on a node of its own, so that there is a link to cut.
        os.environ["FIREFLY_NODE_ID"] = str(rank == 1)
        dist.init_process_group(BACKEND, store=store_client(store.port), rank=rank, world_size=3)
        sys.stderr = Path(terminal).open("a", buffering=1)  # noqa: SIM115 - to the process's end
        scale.start()
        started = time.monotonic()
        pair = dist.new_group([0, 1])
        pids = [None] * 3
        dist.all_gather_object(pids, os.getpid())

        def open_gates():
            """Each as soon as there is one more report: a hang that nobody reports lasts."""
            for number, gate in enumerate(gates.values(), 1):
                while Path(terminal).read_text().count("so far") < number:
                    time.sleep(0.02)
                os.kill(pids[0], signal.SIGCONT)
                gate.release()

        if rank == 2:
            threading.Thread(target=open_gates).start()
        dist.barrier()
        if rank == 0:
            gates[OTHER_GROUP].acquire()
        if rank < 2:
            dist.all_reduce(torch.ones(10), group=pair)
        dist.all_reduce(torch.ones(10))
        for name, (hang, _) in LATE.items():
            # Rank 0 writes the reports, unless it is the one that is stopped.
            late = rank == (0 if hang is is_stopped else 1)
            if late and hang is is_cut_off:
                hang(gates[name])
            dist.barrier()
            if late and hang is not is_cut_off:
                hang(gates[name])
            dist.all_reduce(torch.ones(10))
        # Ranks that have completed the last all-reduce despite the cut link wait here.
        dist.barrier()
        while Path(terminal).read_text().count("is over") < len(gates):
            time.sleep(0.02)
        dist.barrier()
        return share_of_a_core(time.monotonic() - started)

    with tempfile.NamedTemporaryFile("r") as terminal:
        try:
            shares = run(3, lambda rank: body(rank, terminal.name), init=False, watchdog=40)
        finally:
            said = terminal.read()
            print(said)
    reports = [part.strip() for part in said.split("firefly.scale: ") if "so far" in part]
    # Each connection of the repaired link resumes at its own TCP retransmission, so a later operation can stall too.
    # The cut link is the last hang, and each of its reports must be about operations that no other one names.
    reports, of_cut_link = reports[: len(gates)], reports[len(gates) - 1 :]
    assert all(LATE["a cut link"][1] in report for report in of_cut_link)
    operations = [frozenset(re.findall(r"ranks? .* waits? in .* at .*", report)) for report in of_cut_link]
    assert all(operations) and len(set(operations)) == len(operations), "each stalled operation is reported once"
    assert all("is over" in between for between in said.split("so far")[len(gates) : -1]), "each hang is reported once"
    print(f"the threads that watch took {max(shares):.2%} of a core")
    assert max(shares) < 0.02
    return dict(zip(gates, reports, strict=True))


def other_size(rank):
    dist.all_reduce(torch.ones(10 + (rank == 1)))


def other_order(rank):
    if rank == 1:
        dist.broadcast(torch.ones(10), 0)
    dist.all_reduce(torch.ones(10))


def early_exit(rank):
    if rank != 1:
        dist.all_reduce(torch.ones(10))


ERRORS = {
    "tensors of another size": (other_size, ("allreduce sum f32 x 10", "allreduce sum f32 x 11")),
    "operations in another order": (other_order, ("allreduce sum f32 x 10", "broadcast f32 x 10")),
    "an early exit": (early_exit, ("rank 1 ",)),
}
"""Errors that the backend detects. Each waiting rank raises at its own line."""


def errors():
    """The ranks' exceptions for each kind of error."""

    def body(program, rank):
        scale.start()
        try:
            program(rank)
        except dist.DistBackendError as error:
            lines = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == __file__]
            return (
                f"rank {rank} raises at {os.path.basename(__file__)}:{lines[-1].lineno}: {lines[-1].line}\n    {error}"
            )

    return {name: [said for said in run(3, partial(body, program)) if said] for name, (program, _) in ERRORS.items()}


@pytest.mark.skipif(not OURS, reason="other backends say less")
def test_every_late_rank_is_named_with_its_line():
    for name, report in reports_of_late_ranks().items():
        _, expected = LATE.get(name, (None, "rank 0 keeps ranks 1 and 2 waiting"))
        assert expected in report, name
        assert report.count(f"at {os.path.basename(__file__)}:") >= 2, name


@pytest.mark.skipif(not OURS, reason="other backends hang")
def test_mismatched_operations_are_errors():
    for name, said in errors().items():
        assert len(said) >= 2, name
        for expected in ERRORS[name][1]:
            assert all(expected in each for each in said), said


@pytest.mark.parametrize("probed_ranks", [1, 2])
def test_ranks_that_all_have_the_probe_leave_the_verdict_to_the_scheduler(tmp_path, probed_ranks):
    def body(rank):
        if rank < probed_ranks:
            probed.activate(tmp_path)
        scale.start()
        return any("hang monitor" in thread.name for thread in threading.enumerate())

    assert run(2, body) == [probed_ranks < 2] * 2


def waits(number, *missing, group="0", operation="allreduce", line="train.py:5"):
    return RankStatus("waits", line, "", Wait(operation, group, number, 1.2, missing), {group: number})


def test_a_waiting_rank_is_not_blamed():
    statuses = {
        0: waits(7, 1),
        1: waits(3, 2, group="pair"),
        2: RankStatus("computes", "data.py:9", numbers={"0": 6, "pair": 2}),
    }
    assert explain(statuses).text == (
        "rank 2 keeps ranks 0 and 1 waiting, for 1.2 s so far\n"
        "    rank 2 computes at data.py:9\n"
        "    ranks 0 and 1 wait in allreduce at train.py:5"
    )
    assert explain({2: statuses[2]}) is None


def test_ranks_that_wait_for_each_other():
    said = explain({0: waits(7, 1), 1: waits(3, 0, group="pair")}).text
    assert said.startswith("ranks 0 and 1 wait for each other in different operations")
    # Messages have no numbers: that a rank has gone on to later collectives does not mean that it has sent one.
    said = explain({0: waits(0, 1, operation="receive"), 1: waits(9, 0)}).text
    assert said.startswith("ranks 0 and 1 wait for each other in different operations")


def test_a_hang_is_reported_once_and_a_usual_one_only_when_it_takes_longer():
    def hang(seconds, line="data.py:9"):
        return Hang(frozenset({(1, line)}), seconds, "rank 1", "text")

    reports = Reports()
    assert reports.add(hang(0.25)) == (None, 0.75), "too short for a hang"
    assert reports.end() is None
    assert reports.add(hang(1.0)) == ("text", 0.0)
    assert reports.add(hang(1.5, "data.py:10")) == (None, 0.0)
    assert reports.add(hang(0.25)) == (None, 0.75), "a new wait is checked again"
    reports.wait_ended(3.0)
    assert reports.end() == "the wait for rank 1 is over, after 3.0 s"
    assert reports.add(hang(1.0)) == (None, 5.0)
    assert reports.end() is None
    assert reports.add(hang(1.0, "data.py:10")) == ("text", 0.0)
    reports.end()
    assert reports.add(hang(6.0)) == ("text", 0.0)


def test_a_hang_without_a_late_rank_is_checked_twice():
    def hang(line):
        return Hang(frozenset({(2, line)}), 1.2, "ranks 0 and 2", "text", late=False)

    reports = Reports()
    assert reports.add(hang("train.py:1")) == (None, 0.3)
    assert reports.add(hang("train.py:2")) == (None, 0.3), "it has gone on"
    assert reports.add(hang("train.py:2")) == ("text", 0.0)


def test_a_transfer_is_not_a_hang():
    traffic = Traffic()
    traffic.is_flowing(10.0, 5_000_000)
    assert traffic.is_flowing(10.25, 6_000_000)
    assert traffic.is_flowing(10.3, 6_000_000), "too soon to know"
    assert not traffic.is_flowing(10.5, 6_000_200), "signs of life"


def test_a_broken_link_is_distinguished_from_the_ranks_behind_it():
    statuses = {0: waits(8, 1, 2, operation="barrier"), 1: waits(7, 0, 2), 2: waits(8, 0, 1, operation="barrier")}
    assert explain(statuses).text.startswith("the link between rank 1 and ranks 0 and 2 is down or slow")


def test_backends_that_do_not_report_missing_ranks():
    def gloo(number, operation="all_reduce"):
        return RankStatus("waits", "train.py:5", "", Wait(operation, "", number, 1.2, None), {"0": number})

    late = RankStatus("computes", "data.py:9", numbers={"0": 6})
    assert explain({0: gloo(7), 1: late, 2: gloo(7)}).text.startswith("rank 1 keeps ranks 0 and 2 waiting")
    assert "may differ in size" in explain({0: gloo(7), 1: gloo(7)}).text
    assert "in different operations" in explain({0: gloo(7), 1: gloo(7, "broadcast")}).text


def test_format_ranks():
    assert [format_ranks(ranks) for ranks in ([3], [0, 1], [4, 0, 1, 2], [1, 3, 5])] == [
        "rank 3",
        "ranks 0 and 1",
        "ranks 0 to 2 and 4",
        "ranks 1, 3 and 5",
    ]


def main():
    with redirect_stdout(None):
        raised, reported = errors(), reports_of_late_ranks()
    print("| what hangs the job | after | what the terminal says |\n| --- | --- | --- |")
    for name, said in raised.items():
        print(f"| {name} | at once | error: {said[0].rpartition(' failed: ')[2]} |")
    for name, text in reported.items():
        (head, seconds), culprit = text.splitlines()[0].rsplit(", for ", 1), text.splitlines()[1]
        line = head if "down or slow" in head else culprit.strip()
        # What would change with each run, or with this file.
        line = re.sub(rf"{Path(__file__).name}:\d+ in ", "", line)
        line = re.sub("((?<=process )|(?<=CONT ))[0-9]+", "…", line)
        print(f"| {name} | {seconds.removesuffix(' so far')} | {line} |")


if __name__ == "__main__":
    main()
