"""Lets vLLM answer a question on the CPU, and prints the answer last.

vllm_user.py REPO QUESTION
"""

import sys

from vllm import LLM, SamplingParams


def main():
    model = LLM(sys.argv[1], enforce_eager=True, max_model_len=256, dtype="float32")
    [result] = model.chat([{"role": "user", "content": sys.argv[2]}], SamplingParams(temperature=0, max_tokens=16))
    print("ANSWER", result.outputs[0].text)


if __name__ == "__main__":
    main()
