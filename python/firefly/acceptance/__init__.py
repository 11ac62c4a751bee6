"""The acceptance test for GPU nodes: `python -m firefly.acceptance`. See docs/gpus.md."""
