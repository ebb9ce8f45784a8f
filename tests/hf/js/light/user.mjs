// Uses @huggingface/hub with its defaults. Each command prints the SHA-256 of the file.
//
// user.mjs download REPO PATH
// user.mjs snapshot REPO PATH   the same through the cache
// user.mjs upload REPO          creates it, with first files, a large file and an empty branch
import assert from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import * as hub from "@huggingface/hub";

const [command, repo, path] = process.argv.slice(2);
const common = { repo, hubUrl: process.env.HF_ENDPOINT, accessToken: "hf_any" };
const sha256 = (bytes) => createHash("sha256").update(bytes).digest("hex");

async function upload() {
  const weights = randomBytes(20 << 20);
  const small = { path: "config.json", content: new Blob(["{}"]) };
  const text = async (path, revision) => (await hub.downloadFile({ ...common, path, revision }))?.text();
  await assert.rejects(hub.createRepo({ ...common, files: [{ ...small, path: "../x" }] }), /not a path/);
  assert.ok((await hub.createRepo({ ...common, files: [small], license: "mit" })).id);
  assert.equal(await text("config.json"), "{}");
  assert.equal(await text("README.md"), "---\nlicense: mit\n---\n");
  await hub.uploadFiles({ ...common, files: [{ path: "model.safetensors", content: new Blob([weights]) }] });
  const pointer = await hub.downloadFile({ ...common, path: "model.safetensors", raw: true });
  assert.match(await pointer.text(), new RegExp(`oid sha256:${sha256(weights)}`));
  await hub.createBranch({ ...common, branch: "new", empty: true });
  assert.equal(await text("config.json", "new"), undefined);
  await hub.uploadFiles({ ...common, branch: "new", files: [small] });
  assert.equal(await text("config.json", "new"), "{}");
  assert.equal(await text("README.md", "new"), undefined);
  assert.equal(await hub.countCommits(common), 2);
  return weights;
}

async function download() {
  return Buffer.from(await (await hub.downloadFile({ ...common, path })).arrayBuffer());
}

async function snapshot() {
  const { accessToken, ...withoutToken } = common;
  return readFileSync(`${await hub.snapshotDownload(withoutToken)}/${path}`);
}

console.log(sha256(await { upload, download, snapshot }[command]()));
