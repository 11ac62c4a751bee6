"""Plan parsing and validation, and the assignment of samples to ranks."""

import pytest
from firefly.scale.plan import Plan, PlanError
from firefly.scale.step import Part


@pytest.mark.parametrize(
    "text, message",
    [
        ("", "dp=auto"),
        ("dp=auto tp=2", "dp=auto tp=2"),
        ("dp=4, fsdp,copies=2", "dp=4 zero=3 copies=2"),
        ("pp=2 schedule=GPIPE microbatch=auto reproducible", "dp=auto pp=2 schedule=gpipe reproducible"),
        ("reproducible=off seed=7", "dp=auto seed=7"),
    ],
)
def test_a_plan_round_trips_through_text(text, message):
    plan = Plan.parse(text)
    assert str(plan) == message
    assert Plan.parse(message) == plan


@pytest.mark.parametrize(
    "text, ranks, says",
    [
        ("shedule=gpipe", 2, "shedule is not a plan setting: did you mean schedule?"),
        ("colour=red", 2, "colour is not a plan setting: the settings are dp, tp"),
        ("tp", 2, "tp needs a value"),
        ("tp=two", 2, "tp must be an integer, not 'two'"),
        ("tp=0", 2, "tp must be an integer of at least 1, not 0"),
        ("tp=2 tp=2", 2, "tp is set twice"),
        ("zero=4", 2, "zero must be 0, 1, 2 or 3, not 4"),
        ("copies=2", 2, "copies=2 needs zero"),
        ("schedule=fast", 2, "schedule must be"),
        ("reproducible=maybe", 2, "reproducible must be on or off"),
        ("dp=2 tp=2", 2, "dp=2 tp=2 needs 4 ranks, but the job has 2"),
        ("tp=3", 4, "tp = 3 does not divide the 4 ranks"),
        ("tp=2 pp=3", 4, "tp * pp = 6 does not divide the 4 ranks"),
        ("fsdp copies=3", 4, "copies=3 does not divide dp=4"),
        ("ep=3", 4, "ep=3 does not divide dp=4"),
        ("precision=fp4", 2, "precision must be auto or bf16 or fp8"),
        ("cp=3", 4, "cp = 3 does not divide the 4 ranks"),
        ("cp=2 tp=2", 4, "cp=2 cannot be used with tp=2"),
        ("offload", 2, "offload needs zero"),
        ("offload zero=3 pp=2", 2, "offload cannot be used with pp=2"),
    ],
)
def test_a_plan_that_does_not_fit_is_refused_by_the_name_of_the_setting(text, ranks, says):
    with pytest.raises(PlanError) as error:
        Plan.parse(text).for_ranks(ranks)
    assert str(error.value).startswith(says)


def test_ranks_have_equal_microbatch_counts_and_sample_weights():
    for ranks in range(1, 6):
        for size in range(ranks, 30):
            parts = [Part(rank, ranks, size, first=100) for rank in range(ranks)]
            assert [at for part in parts for at in part.samples] == list(range(100, 100 + size))
            assert sum(part.weight for part in parts) == pytest.approx(ranks)
            for most in range(8):
                pieces = [part.microbatches(most) for part in parts]
                assert len({len(each) for each in pieces}) == 1, (ranks, size, most)
                for part, each in zip(parts, pieces, strict=True):
                    assert [at for piece in each for at in piece] == list(range(len(part.samples)))
                    assert all(each) and (not most or max(map(len, each)) <= most + 1)


def test_random_numbers_belong_to_the_samples_and_not_to_the_rank():
    whole, second = Part(0, 1, 8, first=40), Part(1, 2, 8, first=40)
    assert whole.random_seed(4) == second.random_seed(0) != whole.random_seed(0)
    assert Part(0, 1, 8, first=40, epoch=1).random_seed(4) != whole.random_seed(4)
