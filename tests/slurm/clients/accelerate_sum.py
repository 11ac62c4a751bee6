"""A sum over the processes that `accelerate launch` starts."""

# mypy: disable-error-code="import-untyped"
from pathlib import Path

import accelerate
import torch

if __name__ == "__main__":
    accelerator = accelerate.Accelerator(cpu=True)
    total = accelerator.reduce(torch.tensor(accelerator.process_index + 1), "sum")
    Path(f"sum-{accelerator.process_index}").write_text(f"{int(total)}\n")
    accelerator.end_training()
