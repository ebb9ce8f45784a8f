def _use_hfcache() -> None:
    """From `hfcache env --python`: gives this process, and those that it starts, the shared Hugging Face cache."""
    import os
    import subprocess

    mount = "@MOUNT@"
    command = ["@PROGRAM@", "env", "--mount", mount, "--shell", "slurm"]
    try:
        # If the cache does not work, this prints the reason, and variables that keep programs away from the Hub.
        run = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, timeout=60, check=False)
        printed, has_failed = run.stdout, run.returncode != 0
    except (OSError, subprocess.SubprocessError):
        printed, has_failed = b"", True
    # An exception would make Jupyter skip the rest of its configuration.
    if has_failed and not printed:
        cache = os.environ.setdefault("HF_HUB_CACHE", "@NOWHERE@/hub")
        if cache.startswith((f"{mount}/", "@NOWHERE@")):
            if not os.environ.get("HF_ENDPOINT", "@FAILED@").startswith("@FAILED@"):
                os.environ["HFCACHE_SAVED_HF_ENDPOINT"] = os.environ["HF_ENDPOINT"]
            os.environ["HF_ENDPOINT"] = "@NO_ANSWER@"
    for line in printed.splitlines():
        verb, _, rest = line.partition(b" ")
        name, _, value = rest.partition(b"=")
        if verb == b"export":
            os.environb[name] = value
        else:
            os.environb.pop(name, None)


_use_hfcache()
del _use_hfcache
