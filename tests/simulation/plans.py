"""What one schedule plays: a job, a script for each worker, and how much goes wrong."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from paceline.core.data.lease_table import RING_SIZE
from paceline.paces import Async, Bounded, Local, Overlap, Pace, Quorum, Sync
from tests.simulation import known

SMALL_RING = 4  # a loader that draws three ahead fills it with the batch in hand
WORLDS = ("rounds", "log")
OVERLAP = "overlap"  # rounds whose fragments are averaged early
GROUPS = "groups"  # rounds whose gradients stay on devices
SCHEDULERS = "schedulers"  # any of these, with a learning-rate scheduler and whole checkpoints


@dataclass(frozen=True)
class Script:
    """How one worker's script goes through its epochs; the process that takes its place runs the same one."""

    breaks_after: tuple[int | None, ...]  # in pass p, leave after so many batches
    steps_after_break: tuple[bool, ...]  # step once more outside of the loader
    accumulate: tuple[int, ...]  # batches to a step
    ends_in: int | None  # the script is over in this epoch: after its break, or after its end
    ahead: int  # batches that the loader draws ahead of the one in hand


@dataclass(frozen=True)
class Plan:
    pace: Pace
    workers: int
    servers: int
    parts: int
    leased: bool
    streamed: bool  # batches come from a stream, which cannot go back
    batches: tuple[int, ...]  # of each epoch, of all workers
    reducers: tuple[tuple[int, ...], ...]  # where they are not leased: whose batch is which
    scripts: tuple[Script, ...]
    evaluates: tuple[bool, ...]  # after pass p
    evaluates_every: int | None  # and within an epoch, after so many steps
    evaluators: int  # how many workers evaluate; with 1 only worker 0 does
    to_evaluate: int  # batches, dealt in turn
    says_eval: bool  # does the script call model.eval()?
    clips: int  # norms that are asked for with each step
    kill_every: float | None  # turns between kills, on average
    max_kills: int
    gives_up: float  # how often nobody takes the place of one that has died
    weights: tuple[int, ...]  # how fast each worker is
    places: int  # how many workers there may be
    worker_scalings: tuple[tuple[int, int], ...]  # turns to wait, then so many workers are wished for
    server_places: int  # how many servers there may be
    server_scalings: tuple[tuple[int, int], ...]  # as ``worker_scalings``
    kills_servers: bool
    naps: bool  # does who has just had a turn get none for a while, now and then?
    ring: int  # leases of one worker's that are not committed
    loads: tuple[bool, ...]  # before pass p, a checkpoint of the script's own
    asks_length: bool  # does the script ask at every batch whether it is the last of its epoch?
    checkpoint_every: int | None  # steps
    stops_after: int  # turns, from the first checkpoint on: then the run is stopped, and another goes on from there
    resume_workers: int  # workers
    grouped: bool = False  # each worker steps its own parameters
    mirrored: tuple[int, ...] = ()  # workers whose hosts step by themselves what all share
    has_scheduler: bool = False  # the script steps a learning-rate scheduler after each optimizer step
    steps_at_last_batch: bool = False  # of an epoch, however few batches the gradient has
    # If set, each of ``worker_scalings`` adds (True) or removes one rank instead, as ``paceline scale --hosts`` does.
    rank_changes: tuple[tuple[int, bool], ...] = ()
    # Only in the world ``SCHEDULERS``:
    has_learning_rate: bool = False  # the scheduler sets a rate, and checkpoints have each worker's state
    batch_limit: int = 0  # if set, the script trains on so many batches of each worker, and then leaves by ``break``
    breaks_before_step: bool = False  # in the batch after these, instead of in the last of them
    rising_steps: int = 0  # a warm-up within the schedule: the rate rises for so many steps before it falls
    warm_up_steps: int = 0  # if set, the rate rises for ever, and the script stops calling the scheduler at its peak
    counts_warm_up_calls: bool = False  # the script stops by its own count, instead of the scheduler's

    @property
    def initial_length(self) -> int:
        return -(-self.batches[0] // self.workers)

    @property
    def steps_per_epoch(self) -> int:
        """The steps in ``len(loader)`` batches of the initial workers, by which a script sizes its schedule."""
        steps, rest = divmod(self.batch_limit or self.initial_length, self.interval)
        return steps + (self.steps_at_last_batch and rest > 0)

    @property
    def interval(self) -> int:
        """The batches for each step, in a plan with a scheduler."""
        return self.scripts[0].accumulate[0]

    @property
    def is_in_lockstep(self) -> bool:
        """True if the same workers step together on static shards, from the first batch to the last."""
        has_same_workers = self.kill_every is None and not self.worker_scalings and self.resume_workers == self.workers
        # A resumed script counts an epoch's batches from 0, which moves its ``break`` and its remainder.
        loses_index = self.checkpoint_every is not None and (self.batch_limit > 0 or self.steps_at_last_batch)
        return self.pace.is_synchronous and not self.leased and has_same_workers and not loses_index

    def rate_at(self, count: int) -> float:
        """Returns the script's learning rate after ``count`` steps of its scheduler."""
        if self.warm_up_steps:
            return (count + 1) / (self.warm_up_steps + 1)
        if count < self.rising_steps:
            return (count + 1) / self.rising_steps
        return 1 - count / (self.steps_per_epoch * len(self.batches))

    def script(self, rank: int) -> Script:
        return self.scripts[rank % len(self.scripts)]

    def resumed(self) -> Plan:
        """Of the run that goes on. Nobody is wished for there, who was in the other."""
        workers = self.resume_workers
        return replace(self, workers=workers, places=workers, worker_scalings=(), checkpoint_every=None)

    @property
    def trains_on_all(self) -> bool:
        """Does every script read all that it is given, and take a step in its first epoch, so that all know what it is?
        What it reads behind the last step of an epoch is part of the next epoch's first."""
        return not self.batch_limit and all(
            self._trains_on_all(rank, script) for rank, script in enumerate(self.scripts)
        )

    def _trains_on_all(self, rank: int, script: Script) -> bool:
        whole = script.ends_in is None and not any(after is not None for after in script.breaks_after)
        if self.leased or not whole:
            return whole and max(script.accumulate) == 1
        counts = [reducers.count(rank) for reducers in self.reducers]
        first = next((number for number, count in enumerate(counts) if count), None)
        if self.kill_every is not None and self.gives_up:
            # Of what is resharded it may get less than a step's, before it has taken one.
            return max(script.accumulate[: None if first is None else first + 1]) == 1
        return first is None or counts[first] >= script.accumulate[first]


def draw(random_: random.Random, world: str, more: random.Random, rare: random.Random) -> Plan:
    """A plan; most of them kill, and few do everything at once. What ``more`` draws changes nothing else, nor what
    ``rare`` does."""
    if world == SCHEDULERS:
        plan = draw(random_, rare.choice((*WORLDS, *WORLDS, "rounds", GROUPS, OVERLAP)), more, rare)
        return _with_learning_rate(plan, rare)
    workers, passes = random_.randint(1, 4), random_.randint(1, 3)
    if world != "log":
        pace: Pace = random_.choice((Sync(), Sync(), Sync(), Local(2)))
    else:
        pace = random_.choice((Quorum(random_.randint(1, workers)), Bounded(random_.randint(0, 2)), Async(), Async(2)))
    servers = random_.choice((0, 0, 0, 1, 2))
    unusual = random_.choice((0.0, 0.0, 0.2, 0.5))

    def happens() -> bool:
        return random_.random() < unusual

    batches = tuple(random_.randint(0, 4 * workers) for _ in range(passes))
    scripts = tuple(
        Script(
            breaks_after=tuple(random_.randint(1, 3) if happens() else None for _ in range(passes)),
            steps_after_break=tuple(happens() for _ in range(passes)),
            accumulate=tuple(2 if happens() else 1 for _ in range(passes)),
            ends_in=random_.randrange(passes) if happens() else None,
            ahead=random_.choice((0, 0, 1, 3)),
        )
        for _ in range(workers)
    )
    plan = Plan(
        pace=pace,
        workers=workers,
        servers=servers,
        parts=0 if world != "log" else servers * 2 or random_.randint(1, workers),
        leased=random_.random() < 0.5,
        streamed=random_.random() < 0.2,
        batches=batches,
        reducers=tuple(
            tuple(random_.randrange(workers) if happens() else ordinal % workers for ordinal in range(count))
            for count in batches
        ),
        scripts=scripts,
        evaluates=tuple(random_.random() < 0.3 for _ in range(passes)),
        evaluates_every=random_.choice((None, 1, 2, 3)),
        evaluators=random_.choice((1, workers)),
        to_evaluate=random_.randint(1, workers),
        says_eval=random_.random() < 0.5,
        clips=_norms(random_) if isinstance(pace, Sync) else 0,
        kill_every=random_.choice((None, None, 100.0, 300.0, 1000.0)),
        max_kills=random_.choice((1, 2, 6)),
        gives_up=random_.choice((0.0, 0.0, 0.5)),
        weights=tuple(random_.choice((1, 1, 1, 20)) for _ in range(workers)),
        places=workers,
        worker_scalings=(),
        server_places=servers,
        server_scalings=(),
        kills_servers=False,
        naps=False,
        ring=RING_SIZE,
        loads=(False,) * passes,
        asks_length=False,
        checkpoint_every=None,
        stops_after=0,
        resume_workers=workers,
    )
    plan = _with_server_scaling(_with_worker_scaling(plan, random_), random_)
    plan = _with_rare_script_actions(_with_steps_outside(_with_more(plan, more), more), rare)
    if world == OVERLAP:
        plan = replace(plan, pace=rare.choice((Overlap(3, 1), Overlap(4, 1), Overlap(4), Overlap(2))), clips=0)
    if world == GROUPS:
        loads = (False,) * passes
        plan = replace(
            plan, grouped=True, pace=Sync(), servers=0, server_places=0, server_scalings=(), mirrored=(), loads=loads
        )
        plan = replace(plan, kills_servers=False, clips=plan.clips or _norms(rare))
    return _without_known_failures(_with_rank_changes(_with_scheduler(plan, rare), rare))


def _with_rank_changes(plan: Plan, rare: random.Random) -> Plan:
    if not plan.worker_scalings or plan.places == 1 or rare.random() < 0.5:
        return plan
    ranks = set(range(plan.workers))
    changes = []
    for _ in plan.worker_scalings:
        rank = rare.randrange(1, plan.places)
        ranks ^= {rank}
        changes.append((rank, rank in ranks))
    return replace(plan, rank_changes=tuple(changes))


def _with_scheduler(plan: Plan, rare: random.Random) -> Plan:
    """A quarter of the plans without a resume get a scheduler and three whole epochs, and half of those accumulate
    gradients. The last step of an epoch usually lacks some workers' batches."""
    if rare.random() < 0.75 or plan.checkpoint_every is not None:
        return plan
    epochs, count = 3, rare.randint(2 * plan.workers, 4 * plan.workers)
    # A quorum may drop a slow worker's only lease again and again, so that its script steps after every batch.
    may_accumulate = plan.ring == RING_SIZE and not plan.streamed and not (plan.leased and plan.pace.quorum)
    interval = rare.choice((1, 1, 2, 3)) if may_accumulate else 1
    if interval > 1:
        count = rare.randint(2 * interval * plan.places, 3 * interval * plan.places)
        # A gradient that waits for its step when a worker leaves is gone with it.
        plan = replace(plan, steps_at_last_batch=bool(plan.worker_scalings) or rare.random() < 0.5)
    whole = Script((None,) * epochs, (False,) * epochs, (interval,) * epochs, ends_in=None, ahead=0)
    return replace(
        plan,
        has_scheduler=True,
        batches=(count,) * epochs,
        reducers=(tuple(ordinal % plan.workers for ordinal in range(count)),) * epochs,
        scripts=tuple(replace(whole, ahead=script.ahead) for script in plan.scripts),
        evaluates=(plan.evaluates * epochs)[:epochs],
        loads=(False,) * epochs,
    )


def _with_learning_rate(plan: Plan, rare: random.Random) -> Plan:
    """Keeps the plan's job, kills and joins. Draws a script with a scheduler, and for two thirds a resume."""
    epochs = 3
    has_resume = rare.random() < 2 / 3
    resume_workers = plan.workers
    if has_resume and rare.random() < 0.4:
        resume_workers = rare.randint(plan.pace.count if isinstance(plan.pace, Quorum) else 1, 4)
    interval = 1 if plan.leased and plan.pace.quorum else rare.choice((1, 1, 1, 2, 2, 3))  # see ``_with_scheduler``
    most_workers = max(plan.places if interval > 1 else plan.workers, resume_workers)
    count = rare.randint(max(2 * interval, 3) * most_workers, max(3 * interval, 5) * most_workers)
    whole = Script((None,) * epochs, (False,) * epochs, (interval,) * epochs, ends_in=None, ahead=0)
    plan = replace(
        plan,
        has_scheduler=True,
        has_learning_rate=True,
        batches=(count,) * epochs,
        reducers=(tuple(range(count)),) * epochs,
        scripts=tuple(replace(whole, ahead=script.ahead) for script in plan.scripts),
        steps_at_last_batch=interval > 1 and (bool(plan.worker_scalings) or rare.random() < 0.5),
        evaluates=(plan.evaluates * epochs)[:epochs],
        loads=(False,) * epochs,
        # A worker that evaluates alone misses steps, and the oracle could not tell its count at each batch.
        evaluates_every=None,
        evaluators=max(plan.places, resume_workers),
        says_eval=True,
        ring=RING_SIZE,
        streamed=False,
        resume_workers=resume_workers,
        stops_after=0,
        kill_every=plan.kill_every and plan.kill_every * rare.choice((1, 5)),  # also in later epochs
    )
    if rare.random() < 0.35:
        most_steps = plan.initial_length // interval
        # Often, some shards end just before the limit.
        steps = rare.choice((rare.randint(2, most_steps), count // plan.workers // interval))
        # The script sizes its schedule by the limit, so other workers would not resize it.
        plan = replace(
            plan, batch_limit=steps * interval, breaks_before_step=rare.random() < 0.5, resume_workers=plan.workers
        )
    steps = rare.randint(3, 2 * plan.steps_per_epoch)
    if rare.random() < 0.2:
        # Without snapshots of the script's variables, a replacement's count of calls may lack its last step.
        plan = replace(plan, warm_up_steps=steps, counts_warm_up_calls=rare.random() < 0.5, kill_every=None)
    elif plan.resume_workers == plan.workers and rare.random() < 0.4:
        plan = replace(plan, rising_steps=steps)
    return replace(plan, checkpoint_every=rare.randint(1, 2 * plan.steps_per_epoch) if has_resume else None)


def _with_rare_script_actions(plan: Plan, rare: random.Random) -> Plan:
    """Some scripts load checkpoints of their own, or ask how long their pass is; some rings of the lease table are as
    short as can be, where workers push for several batches at once."""
    if rare.random() < 0.15:
        plan = replace(plan, loads=tuple(rare.random() < 0.6 for _ in plan.batches))
    if rare.random() < 0.15:
        plan = replace(plan, asks_length=True)
    others = plan.checkpoint_every is not None and plan.resume_workers < plan.places  # whose rings do not hold it all
    often = 0.15 if plan.checkpoint_every is None else 0.5 if plan.workers > 1 else 0.9
    if plan.leased and not others and rare.random() < often:
        every, ahead = rare.randint(2, 4), max(script.ahead for script in plan.scripts)
        pace = Async(every) if plan.parts else Local(every)
        ring = ahead + 1 + plan.asks_length + rare.randint(0, 2)
        batches, reducers = tuple(2 * count for count in plan.batches), tuple(2 * one for one in plan.reducers)
        plan = replace(plan, pace=pace, clips=False, ring=ring, kill_every=rare.choice((plan.kill_every, 100.0, 300.0)))
        # More than the ring holds cannot be read in training mode without a step.
        plan = replace(plan, says_eval=True, batches=batches, reducers=reducers)
    if rare.random() < 0.15:
        # Little to train on, and nothing to evaluate for some, or for anybody.
        passes, few = len(plan.batches), rare.choice((0, 0, 1))
        reducers = tuple(one[: rare.randint(0, 2)] for one in plan.reducers)
        plan = replace(
            plan,
            batches=tuple(map(len, reducers)),
            reducers=reducers,
            evaluates=(True,) * passes,
            evaluators=rare.choice((1, plan.workers)),
            to_evaluate=few,
            says_eval=rare.random() < 0.3,
        )
    if plan.leased and rare.random() < 0.15:
        plan = replace(plan, streamed=True, kill_every=rare.choice((100.0, 300.0)))
    if not (plan.parts or plan.servers) and rare.random() < 0.15:
        plan = replace(plan, mirrored=tuple(worker for worker in range(plan.places) if rare.random() < 0.5))
    return plan


def _norms(random_: random.Random) -> int:
    luck = random_.random()
    return 2 if luck < 0.08 else 1 if luck < 0.25 else 0


def _with_steps_outside(plan: Plan, more: random.Random) -> Plan:
    """In a tenth of the plans with rounds some leave their passes early and step behind them, while others read on, end
    before the rest, or are given up."""
    if plan.parts or plan.checkpoint_every is not None or more.random() < 0.9:
        return plan
    passes = len(plan.batches)

    def script(role: str, rank: int) -> Script:
        steps = role == "steps"
        return Script(
            breaks_after=tuple(more.randint(1, 2) if steps else None for _ in range(passes)),
            steps_after_break=(steps,) * passes,
            accumulate=(1,) * passes,
            ends_in=more.randrange(passes) if role == "ends" else None,
            ahead=plan.scripts[rank].ahead,
        )

    roles = [more.choice(("steps", "reads", "reads", "ends")) for _ in range(plan.workers)]
    scripts = tuple(script(role, rank) for rank, role in enumerate(roles))
    return replace(plan, scripts=scripts, gives_up=0.5 if more.random() < 0.5 else plan.gives_up)


def _with_more(plan: Plan, more: random.Random) -> Plan:
    """In two fifths of the plans one or several of: naps, rings that are soon full, checkpoints to go on from."""
    if more.random() < 0.62:
        return plan
    if more.random() < 0.6:
        plan = replace(plan, naps=True)
    if more.random() < 0.5:
        plan = replace(plan, ring=more.randint(SMALL_RING, SMALL_RING + 2))
    elif more.random() < 0.8:
        least = plan.pace.count if isinstance(plan.pace, Quorum) else 1
        # What was read behind the last step of a finished pass is gone.
        scripts = tuple(replace(script, accumulate=(1,) * len(plan.batches)) for script in plan.scripts)
        with_others = more.random() < 0.6
        plan = replace(
            plan,
            scripts=scripts,
            checkpoint_every=more.randint(1, 3),
            stops_after=int(more.expovariate(1 / 200)),
            resume_workers=more.randint(least, max(least, 4)) if with_others else plan.workers,
            worker_scalings=plan.worker_scalings if plan.leased else (),
        )
    return plan


def _with_worker_scaling(plan: Plan, random_: random.Random) -> Plan:
    """In a third of the plans workers are added and leave; nothing else differs from what the seed had drawn."""
    if random_.random() < 2 / 3:
        return plan
    places = plan.workers + random_.randint(0, 2)
    least = plan.pace.count if isinstance(plan.pace, Quorum) else 1
    scalings = tuple(
        (int(random_.expovariate(1 / 150)), random_.randint(least, places)) for _ in range(random_.randint(1, 4))
    )
    # A gradient that waits for its step when a worker leaves is gone with it.
    scripts = tuple(replace(script, accumulate=(1,) * len(plan.batches)) for script in plan.scripts)
    return replace(plan, places=places, worker_scalings=scalings, scripts=scripts)


def _with_server_scaling(plan: Plan, random_: random.Random) -> Plan:
    """In half of the plans with servers these come and leave, too, and are killed where workers are."""
    if not plan.servers or random_.random() < 1 / 2:
        return plan
    places = plan.servers + random_.randint(0, 2)
    scalings = tuple(
        (int(random_.expovariate(1 / 150)), random_.randint(1, places)) for _ in range(random_.randint(1, 5))
    )
    parts = plan.parts and max(plan.parts, places)
    return replace(
        plan, server_places=places, parts=parts, server_scalings=scalings, kills_servers=random_.random() < 0.7
    )


def _without_known_failures(plan: Plan) -> Plan:
    if plan.streamed and not (plan.leased and known.STREAMS_ARE_LEASED):
        plan = replace(plan, streamed=False)
    if isinstance(plan.pace, Quorum) and not known.QUORUMS_EVALUATE_WITHIN_PASSES:
        plan = replace(plan, evaluates_every=None)
    if plan.kill_every is not None or plan.worker_scalings or plan.checkpoint_every is not None:
        plan = _without_known_join_failures(plan)
    if plan.leased and not known.FEWER_LEASES_THAN_WORKERS:
        reducers = tuple(one if len(one) >= plan.places else tuple(range(plan.places)) for one in plan.reducers)
        plan = replace(plan, batches=tuple(map(len, reducers)), reducers=reducers, to_evaluate=plan.places)
    return plan


def _without_known_join_failures(plan: Plan) -> Plan:
    resembles_training = not plan.says_eval or plan.to_evaluate < plan.workers
    if resembles_training and not known.JOINERS_EVALUATE_WITHIN_PASSES:
        plan = replace(plan, evaluates_every=None)
    if not known.JOINERS_EVALUATE_IN_TRAINING_MODE:
        plan = replace(plan, says_eval=True)
    if not known.JOINERS_EVALUATE_WITH_A_GRADIENT and any(max(one.accumulate) > 1 for one in plan.scripts):
        plan = replace(plan, says_eval=True)
    if not known.JOINERS_EVALUATE_NOTHING:
        plan = replace(plan, to_evaluate=plan.workers)
    if not known.JOINERS_STEP_AFTER_BREAKS:
        scripts = (replace(script, steps_after_break=(False,) * len(plan.batches)) for script in plan.scripts)
        plan = replace(plan, scripts=tuple(scripts))
    if plan.servers and not known.SERVERS_SEE_EMPTY_ROUNDS:
        plan = replace(plan, clips=0)
    if not plan.parts and plan.workers > 2 and not known.DEATHS_FREE_TAILS:
        plan = replace(plan, leased=False, streamed=False)
    return plan
