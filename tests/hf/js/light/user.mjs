// Uses @huggingface/hub with its defaults. Each command prints the SHA-256 of the file.
//
// user.mjs download REPO PATH
// user.mjs snapshot REPO PATH   the same through the cache
// user.mjs upload REPO          creates it, with a large file, and tries the options that the cluster refuses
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
  await assert.rejects(hub.createRepo({ ...common, files: [small] }), /does not support `files`/);
  await assert.rejects(hub.createRepo({ ...common, license: "mit" }), /does not support `license`/);
  assert.ok((await hub.createRepo(common)).id);
  await hub.uploadFiles({ ...common, files: [small, { path: "model.safetensors", content: new Blob([weights]) }] });
  const pointer = await hub.downloadFile({ ...common, path: "model.safetensors", raw: true });
  assert.match(await pointer.text(), new RegExp(`oid sha256:${sha256(weights)}`));
  await assert.rejects(hub.createBranch({ ...common, branch: "new", empty: true }), /does not support `emptyBranch`/);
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
