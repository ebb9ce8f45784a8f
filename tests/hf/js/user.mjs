// Uses transformers.js with a tiny model.
//
// user.mjs publish DIR   writes a model that turns its input into floats
// user.mjs load REPO     loads the model as the manual says, and prints what it computes
import { mkdirSync, writeFileSync } from "node:fs";

const [command, argument] = process.argv.slice(2);

// Fields of Protocol Buffers, for values and lengths below 128. Their numbers are in onnx.proto.
const number = (field, value) => Buffer.from([field << 3, value]);
function nested(field, ...parts) {
  const body = Buffer.concat(parts.map((part) => Buffer.from(part)));
  return Buffer.concat([Buffer.from([(field << 3) | 2, body.length]), body]);
}

function publish(dir) {
  const FLOAT = 1;
  const INT64 = 7;
  const tensor = (field, name, type) => nested(field, nested(1, name), nested(2, nested(1, number(1, type))));
  const isInteger = Buffer.from([0xa0, 1, 2]);
  const toFloat = nested(5, nested(1, "to"), number(3, FLOAT), isInteger);
  const cast = nested(1, nested(1, "input_ids"), nested(2, "floats"), nested(4, "Cast"), toFloat);
  const graph = nested(7, cast, nested(2, "tiny"), tensor(11, "input_ids", INT64), tensor(12, "floats", FLOAT));
  mkdirSync(`${dir}/onnx`, { recursive: true });
  writeFileSync(`${dir}/onnx/model.onnx`, Buffer.concat([number(1, 8), graph, nested(8, number(2, 13))]));
  writeFileSync(`${dir}/config.json`, JSON.stringify({ model_type: "bert" }));
}

if (command === "publish") {
  publish(argument);
} else {
  const { AutoModel, Tensor } = await import("@huggingface/transformers");
  const model = await AutoModel.from_pretrained(argument, { dtype: "fp32" });
  const { floats } = await model({ input_ids: new Tensor("int64", [3n, 5n], [1, 2]) });
  console.log(JSON.stringify(floats.tolist()));
}
