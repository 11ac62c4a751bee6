"""The Trainer of Transformers, which saves at SIGTERM with `enable_jit_checkpoint`."""

import injection
from injection import CHECKPOINTS, PLAN
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

arguments = TrainingArguments(
    str(CHECKPOINTS),
    use_cpu=not injection.ON_GPU,
    ddp_backend=injection.BACKEND,
    ddp_find_unused_parameters=False,
    max_steps=PLAN["steps"],
    per_device_train_batch_size=1,
    per_device_eval_batch_size=1,
    dataloader_num_workers=1,
    dataloader_pin_memory=False,
    remove_unused_columns=False,
    eval_strategy="steps",
    eval_steps=PLAN["evaluation_interval"],
    prediction_loss_only=True,
    save_steps=PLAN["checkpoint_interval"],
    enable_jit_checkpoint=True,
    report_to="none",
    disable_tqdm=True,
)
model = injection.Model().to(arguments.device)
trainer = Trainer(
    model,
    arguments,
    data_collator=injection.Batch,
    train_dataset=injection.Data(is_training=True),
    eval_dataset=injection.Data(is_training=False),
    optimizers=(injection.optimizer_for(model), None),
)
trainer.train(resume_from_checkpoint=get_last_checkpoint(CHECKPOINTS))
