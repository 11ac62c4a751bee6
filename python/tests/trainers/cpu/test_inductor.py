"""torch.compile with Inductor: around DDP, and with functional collectives inside the graph."""

import torch
import torch._inductor.compile_fx  # slow to import: once here instead of in every rank
import torch.distributed as dist
import torch.distributed._functional_collectives as collectives
from comparison import CHECKPOINT_STEP, batch, compare, small_model, steps


@torch.compile(fullgraph=True)
def mix(inputs):
    group = dist.group.WORLD
    gathered = collectives.all_gather_single(collectives.all_reduce(inputs, "sum", group) + inputs, 0, group)
    scattered = collectives.reduce_scatter_single(gathered, "sum", 0, group)
    return collectives.all_to_all_single(scattered, None, None, group) + collectives.broadcast(inputs, 0, group)


def train(_, directory, resume):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    model = small_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if resume:
        for part, state in zip((model, optimizer), torch.load(directory / "checkpoint.pt"), strict=True):
            part.load_state_dict(state)
    compiled = torch.compile(torch.nn.parallel.DistributedDataParallel(model))
    losses = []
    for step in steps(resume):
        loss = compiled(mix(batch(step))).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
        if step == CHECKPOINT_STEP and dist.get_rank() == 0:
            torch.save([model.state_dict(), optimizer.state_dict()], directory / "checkpoint.pt")
    return losses


def test_inductor(tmp_path, monkeypatch):
    # Detecting vector instructions and precompiling headers would take most of the test's time.
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / "inductor"))
    with torch._inductor.config.patch(
        {"cpp.vec_isa_ok": False, "cpp_cache_precompile_headers": False, "compile_threads": 1}
    ):
        compare(train, {"ddp": None}, tmp_path)
