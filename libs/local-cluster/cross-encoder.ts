/**
 * Makes a model for ONNX Runtime from a BERT cross-encoder, in the format in which such models are published
 * (safetensors). The model takes the token ids of one question with one passage, and returns one logit. Pure.
 */
import protobuf from 'protobufjs';

/** The fields of config.json that describe the layers. */
export interface BertConfig {
  readonly hidden_size: number;
  readonly num_hidden_layers: number;
  readonly num_attention_heads: number;
  readonly layer_norm_eps: number;
}

/** The part of ONNX's format that this file writes. */
const format = `syntax = "proto2";
  message Model { optional int64 version = 1; optional Graph graph = 7; repeated Operators operators = 8; }
  message Operators { optional int64 version = 2; }
  message Graph {
    repeated Node nodes = 1; optional string name = 2; repeated Tensor tensors = 5;
    repeated Value inputs = 11; repeated Value outputs = 12;
  }
  message Node {
    repeated string inputs = 1; optional string output = 2; optional string kind = 4; repeated Attribute attributes = 5;
  }
  message Attribute {
    optional string name = 1; optional float real = 2; optional int64 whole = 3; repeated int64 list = 8;
    optional int32 type = 20;
  }
  message Tensor {
    repeated int64 shape = 1; optional int32 type = 2; optional string name = 8; optional bytes raw = 9;
  }
  message Value { optional string name = 1; optional Type type = 2; }
  message Type { optional TensorType tensor = 1; }
  message TensorType { optional int32 element = 1; }`;
const elementTypes = { float: 1, int32: 6, int64: 7 };

/** A file has the length of its header, the header as JSON, and the bytes of the tensors. */
function tensorsOf(file: Buffer): object[] {
  const start = 8 + Number(file.readBigUInt64LE(0));
  const header = JSON.parse(file.toString('utf8', 8, start)) as Record<
    string,
    { dtype?: string; shape: number[]; data_offsets: [number, number] }
  >;
  return Object.entries(header)
    .filter(([, { dtype }]) => dtype === 'F32')
    .map(([name, { shape, data_offsets: offsets }]) => {
      const raw = file.subarray(start + offsets[0], start + offsets[1]);
      return { name, shape, type: elementTypes.float, raw };
    });
}

function attributeOf([name, value]: [string, number | number[]]): object {
  if (Array.isArray(value)) return { name, list: value, type: 7 };
  return Number.isInteger(value) ? { name, whole: value, type: 2 } : { name, real: value, type: 1 };
}

/** The inputs are `tokens`, `positions` and `segments`, each a list of 32-bit integers. The output is `logit`. */
export function crossEncoderOf(weights: Buffer, config: BertConfig): Uint8Array {
  const tensors = tensorsOf(weights);
  const nodes: object[] = [];
  const apply = (
    kind: string,
    inputs: string[],
    attributes: Record<string, number | number[]> = {},
  ): string => {
    const output = `value ${nodes.length}`;
    nodes.push({ kind, inputs, output, attributes: Object.entries(attributes).map(attributeOf) });
    return output;
  };
  const integers = (...values: number[]): string => {
    const name = `constant ${tensors.length}`;
    const raw = Buffer.from(BigInt64Array.from(values, BigInt).buffer);
    tensors.push({ name, shape: [values.length], type: elementTypes.int64, raw });
    return name;
  };
  const linear = (input: string, name: string, factor?: number): string =>
    apply('Gemm', [input, `${name}.weight`, `${name}.bias`], {
      transB: 1,
      ...(factor !== undefined && { alpha: factor, beta: factor }),
    });
  const normalizedSum = (a: string, b: string, name: string): string =>
    apply(
      'LayerNormalization',
      [apply('Add', [a, b]), `${name}.LayerNorm.weight`, `${name}.LayerNorm.bias`],
      {
        epsilon: config.layer_norm_eps,
      },
    );

  const headSize = config.hidden_size / config.num_attention_heads;
  const byHead = (rows: string, perm: number[]): string =>
    apply('Transpose', [apply('Reshape', [rows, integers(0, -1, headSize)])], { perm });
  const attention = (asking: string, input: string, name: string): string => {
    const queries = byHead(linear(asking, `${name}.query`, headSize ** -0.5), [1, 0, 2]);
    const keys = byHead(linear(input, `${name}.key`), [1, 2, 0]);
    const values = byHead(linear(input, `${name}.value`), [1, 0, 2]);
    const mixed = apply('MatMul', [apply('Softmax', [apply('MatMul', [queries, keys])]), values]);
    return apply('Reshape', [apply('Transpose', [mixed], { perm: [1, 0, 2] }), integers(0, -1)]);
  };

  const lookUp = (table: string, ids: string): string =>
    apply('Gather', [`bert.embeddings.${table}_embeddings.weight`, ids]);
  const placed = apply('Add', [lookUp('word', 'tokens'), lookUp('position', 'positions')]);
  let state = normalizedSum(placed, lookUp('token_type', 'segments'), 'bert.embeddings');
  for (let at = 0; at < config.num_hidden_layers; at += 1) {
    const layer = `bert.encoder.layer.${at}`;
    // The result depends only on the first token of the last layer.
    const kept = at === config.num_hidden_layers - 1 ? apply('Gather', [state, integers(0)]) : state;
    const attended = linear(
      attention(kept, state, `${layer}.attention.self`),
      `${layer}.attention.output.dense`,
    );
    state = normalizedSum(kept, attended, `${layer}.attention.output`);
    const widened = apply('Gelu', [linear(state, `${layer}.intermediate.dense`)]);
    state = normalizedSum(state, linear(widened, `${layer}.output.dense`), `${layer}.output`);
  }
  const pooled = apply('Tanh', [linear(state, 'bert.pooler.dense')]);
  nodes.push({ kind: 'Identity', inputs: [linear(pooled, 'classifier')], output: 'logit' });

  const valueOf = (name: string, element: number) => ({ name, type: { tensor: { element } } });
  const inputs = ['tokens', 'positions', 'segments'].map((name) => valueOf(name, elementTypes.int32));
  const graph = { name: 'bert', nodes, tensors, inputs, outputs: [valueOf('logit', elementTypes.float)] };
  const model = protobuf.parse(format).root.lookupType('Model');
  return model.encode({ version: 9, operators: [{ version: 20 }], graph }).finish();
}
