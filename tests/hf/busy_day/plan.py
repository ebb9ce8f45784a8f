"""Makes the models and the timetable of a busy day from a seed: plan.py DIR SEED SECONDS

Writes DIR/plan.json, and the models to DIR/repos. Times are seconds since the day began.
"""

import hashlib
import json
import math
import random
import sys
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
USERS = 12
KILL_EVERY = 8
OVERSIZED = "acme/oversized"


@dataclass
class Scale:
    cache: int
    models: int
    # All models together, in sizes of the cache.
    demand: float
    # The largest model, in sizes of the smallest.
    spread: int
    jobs: int
    # For how many seconds each part is away.
    faults: dict
    # The most bytes from the upstream, in those of an ideal cache.
    ratio_max: float


# By the seconds of the run.
SCALES = {
    900: Scale(
        # Files of a few MiB need more parity, so smaller disks would hold much less than the ideal cache.
        cache=512 * MIB,
        models=120,
        demand=5,
        spread=64,
        jobs=600,
        faults={"upstream": 60, "gateway": 0, "storage": 30, "light": 7},
        ratio_max=1.15,
    ),
    # A model stays for ten seconds after its use, so less can pass through. The order of two jobs changes the ratio.
    60: Scale(
        cache=32 * MIB,
        models=32,
        demand=2,
        spread=32,
        jobs=60,
        faults={"upstream": 5, "gateway": 0, "storage": 5, "light": 2},
        ratio_max=1.5,
    ),
}


def files_of(size, cache):
    """The sizes of the files of a model, by their names."""
    count = math.ceil(size / (cache / 24))
    shards = [f"model-{number:05}-of-{count:05}.safetensors" for number in range(1, count + 1)]
    names = shards if count > 1 else ["model.safetensors"]
    return {"config.json": 600, **dict.fromkeys(names, math.ceil(size / count))}


def make_models(dice, scale):
    """The most popular first. Popularity says nothing about size."""
    weights = [scale.spread ** (index / (scale.models - 1)) for index in range(scale.models)]
    dice.shuffle(weights)
    unit = scale.demand * scale.cache / sum(weights)
    return {f"acme/m{rank:03}": files_of(weight * unit, scale.cache) for rank, weight in enumerate(weights, 1)}


def use_saved_paths(dice, jobs):
    """Lets a third of the jobs load by a path that an earlier job has saved."""
    loaded, later = set(), []
    for job in jobs:
        if job["kind"] != "killed":
            if job["repo"] in loaded:
                later.append(job)
            loaded.add(job["repo"])
    for job in dice.sample(later, len(jobs) // 3):
        job["kind"] = dice.choice(["saved snapshot", "saved name"])


def make_jobs(dice, models, count, seconds):
    """One job for each model. The others choose by Zipf's law."""
    popular = dice.choices(list(models), [1 / rank for rank in range(1, len(models) + 1)], k=count - len(models))
    jobs = [{"repo": repo, "kind": dice.choice(["snapshot", "files"])} for repo in [*models, *popular]]
    for job in jobs[len(models) :: KILL_EVERY]:
        job["kind"] = "killed"
    dice.shuffle(jobs)
    use_saved_paths(dice, jobs)
    jobs.insert(len(jobs) // 2, {"repo": OVERSIZED, "kind": "snapshot"})
    times = sorted(dice.uniform(0, seconds) for _ in jobs)
    for number, job in enumerate(jobs):
        job.update(number=number, user=number % USERS, at=times[number], pause=dice.uniform(0, 0.5))
    return jobs


def make_faults(dice, lengths, seconds):
    """One in each fifth of the day after the first, which fills the cache."""
    return [
        {"of": part, "at": (fifth + dice.uniform(0, 0.5)) * seconds / 5, "seconds": lengths[part]}
        for fifth, part in enumerate(dice.sample(list(lengths), len(lengths)), 1)
    ]


def make_plan(seed, seconds):
    dice = random.Random(seed)
    scale = SCALES[seconds]
    cache = scale.cache
    models = make_models(dice, scale)
    jobs = make_jobs(dice, models, scale.jobs, seconds)
    models[OVERSIZED] = files_of(1.25 * cache, cache)
    return {
        "seconds": seconds,
        "cache": cache,
        "ratio_max": scale.ratio_max,
        "models": models,
        "jobs": jobs,
        "faults": make_faults(dice, scale.faults, seconds),
        "checkpoints": {"bytes": cache // 128, "pause": 12, "keep": 2},
    }


def publish(repos, repo, files):
    """Writes a model, and returns the hashes of its files."""
    (repos / repo).mkdir(parents=True)
    hashes = {}
    for name, size in files.items():
        content = random.Random(f"{repo}/{name}").randbytes(size)
        (repos / repo / name).write_bytes(content)
        hashes[name] = hashlib.sha256(content).hexdigest()
    return hashes


def main():
    folder = Path(sys.argv[1])
    plan = make_plan(int(sys.argv[2]), int(sys.argv[3]))
    plan["hashes"] = {repo: publish(folder / "repos", repo, files) for repo, files in plan["models"].items()}
    (folder / "plan.json").write_text(json.dumps(plan))


if __name__ == "__main__":
    main()
