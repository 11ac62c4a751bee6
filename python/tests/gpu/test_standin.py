"""The CUDA stand-in itself: the behaviour of the driver that the other tests rely on."""

import ctypes
import threading
import time

import cuda_standin as standin
import pytest
import torch
from gpu_harness import filled, on_gpus, standin_only, values
from harness import error_of

pytestmark = standin_only


def alone(body):
    return on_gpus(1, lambda rank: body(), backend=None)[0]


def blocks_until_release(function):
    """Whether `function` returns only after the held default stream is released."""
    thread = threading.Thread(target=function)
    with standin.held():
        thread.start()
        thread.join(0.3)
        blocked = thread.is_alive()
    thread.join()
    return blocked


def test_the_host_runs_ahead_and_other_streams_see_old_data():
    def body():
        tensor = filled(10, 0.0) + 1
        tensor += 1
        torch.cuda.synchronize()
        with standin.held():
            tensor += 1
            later = tensor + 1
            with torch.cuda.stream(torch.cuda.Stream()):
                early = values(tensor)
        return early, values(tensor), values(later)

    assert alone(body) == ([2.0], [3.0], [4.0])


def test_lazy_loading_pageable_copies_and_a_full_queue_block_the_host():
    def body():
        tensor = filled(10, 1.0)
        assert blocks_until_release(tensor.neg_)
        assert blocks_until_release(tensor.cpu)
        assert blocks_until_release(lambda: [tensor.neg_() for _ in range(1024)])
        torch.cuda.synchronize()
        with standin.held():  # the controls: these return although the stream is blocked
            tensor.neg_()
            tensor.to("cpu", non_blocking=True)

    alone(body)


def test_a_thread_creates_a_context_on_device_0_unless_it_selects_another():
    def body(rank):
        before = standin.contexts()
        thread = threading.Thread(target=standin.library().cudaDeviceSynchronize)
        thread.start()
        thread.join()
        return before, standin.contexts()

    assert on_gpus(2, body, backend=None)[1] == ({1}, {0, 1})


@pytest.mark.parametrize("spin", [False, True])
def test_waits_spin_on_request(spin):
    def body():
        standin.set_spin(spin)
        standin.keep_busy(0.3)
        before = time.thread_time()
        torch.cuda.synchronize()
        return time.thread_time() - before

    assert (alone(body) > 0.005) == spin


def test_a_cycle_of_waiting_streams_is_an_error():
    def body():
        word, first, second = ctypes.c_uint32(), torch.cuda.Stream(), torch.cuda.Stream()
        standin.library().cuStreamWaitValue32_v2(standin.handle(first), ctypes.byref(word), 1, 0)
        second.wait_stream(first)
        standin.library().cuStreamWriteValue32_v2(standin.handle(second), ctypes.byref(word), 1, 0)
        return error_of(torch.cuda.synchronize)[1]

    assert "timed out" in alone(body)


def test_a_failing_kernel_and_mixed_devices_are_errors():
    def body():
        tensor = filled(3, 1.0)
        mixed = error_of(lambda: tensor + torch.ones(3))[1]
        return mixed, error_of(lambda: tensor.index_select(0, filled(1, 7, torch.int64)).cpu())[1]

    mixed, failed = alone(body)
    assert "same device" in mixed and "device-side assert" in failed


def test_random_numbers_follow_the_device_generator():
    def draw(seed):
        torch.cuda.manual_seed(seed)
        return [torch.nn.functional.dropout(filled(100, 1.0)).tolist() for _ in range(2)]

    first, again, other = alone(lambda: (draw(1), draw(1), draw(2)))
    assert first == again != other and first[0] != first[1]
