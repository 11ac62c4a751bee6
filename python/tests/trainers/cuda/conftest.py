import os

import cuda_standin
import torch

# The stand-in runs no compiled kernel.
os.environ["TORCHDYNAMO_DISABLE"] = "1"
cuda_standin.load_kernels()
# The trainers call this when they are imported. The real function would make CUDA unusable in the forked ranks.
torch.cuda.is_available = lambda: True
