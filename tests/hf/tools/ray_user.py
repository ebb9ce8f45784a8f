"""Loads a model in workers of Ray on the machine with the resource `far`, and prints the first line of its weights.

One worker starts with the job's HF_* variables. The other runs already when it gets them, as with vLLM.
"""

import os
import sys

import ray


@ray.remote(num_cpus=0, resources={"far": 1})
class Worker:
    def load(self, variables):
        os.environ.update(variables)
        from huggingface_hub import hf_hub_download

        with open(hf_hub_download("acme/good", "model.safetensors")) as weights:
            return weights.readline().strip()


ray.init(address=sys.argv[1], log_to_driver=False)
variables = {name: value for name, value in os.environ.items() if name.startswith("HF_")}
early = Worker.options(runtime_env={"env_vars": variables}).remote()
late = Worker.remote()
print(*ray.get([early.load.remote({}), late.load.remote(variables)]))
