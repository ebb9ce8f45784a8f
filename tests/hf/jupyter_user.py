"""Runs a cell in a real Jupyter kernel, and prints its output.

jupyter_user.py own CODE         starts the kernel directly, as an editor does
jupyter_user.py hub USER CODE    starts the server of a user in the JupyterHub of this machine, and a kernel there
jupyter_user.py serve            runs that JupyterHub
"""

import json
import os
import sys
import time
import uuid

import requests
import websocket
from jupyter_client.manager import start_new_kernel

ADDRESS = "127.0.0.1:8000"
TOKEN = "token-of-the-test"
PATIENCE = 300


def serve():
    programs = os.path.dirname(sys.executable)
    with open("jupyterhub_config.py", "w") as file:
        file.write(f"""
c.JupyterHub.bind_url = "http://{ADDRESS}"
c.JupyterHub.authenticator_class = "null"
c.JupyterHub.services = [{{"name": "test", "api_token": "{TOKEN}"}}]
c.JupyterHub.load_roles = [{{"name": "admin", "services": ["test"]}}]
c.Spawner.cmd = ["{programs}/jupyterhub-singleuser"]
c.Spawner.http_timeout = {PATIENCE}
""")
    os.execv(f"{programs}/jupyterhub", ["jupyterhub"])


def in_hub(user, code):
    session = requests.Session()
    session.headers["Authorization"] = f"token {TOKEN}"
    about = f"http://{ADDRESS}/hub/api/users/{user}"
    session.post(about).raise_for_status()
    session.post(f"{about}/server").raise_for_status()
    deadline = time.monotonic() + PATIENCE
    while not session.get(about).json()["servers"][""]["ready"]:
        assert time.monotonic() < deadline, "the server does not start"
        time.sleep(0.2)
    kernel = session.post(f"http://{ADDRESS}/user/{user}/api/kernels").json()["id"]
    channels = websocket.create_connection(
        f"ws://{ADDRESS}/user/{user}/api/kernels/{kernel}/channels",
        header={"Authorization": f"token {TOKEN}"},
        timeout=PATIENCE,
    )
    header = {"msg_id": uuid.uuid4().hex, "msg_type": "execute_request", "session": "test", "version": "5.3"}
    content = {"code": code, "silent": False}
    channels.send(json.dumps({"header": header, "parent_header": {}, "metadata": {}, "content": content}))
    while True:
        message = json.loads(channels.recv())
        if message["parent_header"].get("msg_id") == header["msg_id"]:
            show(message)
            if message["content"].get("execution_state") == "idle":
                return


def show(message):
    content = message["content"]
    if message["msg_type"] == "stream" and content["name"] == "stdout":
        print(content["text"], end="")
    elif message["msg_type"] == "error":
        sys.exit(f"{content['ename']}: {content['evalue']}")


def in_own(code):
    manager, client = start_new_kernel(startup_timeout=PATIENCE)
    try:
        client.execute_interactive(code, output_hook=show, timeout=PATIENCE)
    finally:
        manager.shutdown_kernel(now=True)


if __name__ == "__main__":
    {"own": in_own, "hub": in_hub, "serve": serve}[sys.argv[1]](*sys.argv[2:])
