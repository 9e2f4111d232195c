//! The part of the Sparkplug B schema that the cookbook's recipe needs, and payloads for it.

/// Encodes a length-delimited field of up to 16,383 bytes.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    let length = content.len();
    let head = [number << 3 | 2, length as u8 | 0x80, (length >> 7) as u8];
    [&head, content].concat()
}

/// Returns the content of `sparkplug_b.desc`.
pub(crate) fn descriptors() -> Vec<u8> {
    // The labels and types of `FieldDescriptorProto`.
    const OPTIONAL: u8 = 1;
    const REPEATED: u8 = 3;
    const FLOAT: u8 = 2;
    const UINT64: u8 = 4;
    const STRING: u8 = 9;
    const MESSAGE: u8 = 11;

    let describe = |name: &str, number, label, kind| {
        [
            field(1, name),
            vec![3 << 3, number, 4 << 3, label, 5 << 3, kind],
        ]
        .concat()
    };
    let metric = [
        field(1, "Metric"),
        field(2, describe("name", 1, OPTIONAL, STRING)),
        field(2, describe("alias", 2, OPTIONAL, UINT64)),
        field(2, describe("float_value", 12, OPTIONAL, FLOAT)),
    ];
    let metrics = [
        describe("metrics", 2, REPEATED, MESSAGE),
        field(6, ".org.eclipse.tahu.protobuf.Payload.Metric"),
    ];
    let payload = [
        field(1, "Payload"),
        field(2, metrics.concat()),
        field(3, metric.concat()),
    ];
    let file = [
        field(1, "sparkplug_b.proto"),
        field(2, "org.eclipse.tahu.protobuf"),
        field(4, payload.concat()),
    ];
    field(1, file.concat())
}

/// Returns a payload with these metrics. One without a name has an alias.
pub(crate) fn payload(metrics: &[(Option<&str>, f32)]) -> Vec<u8> {
    let encode = |(name, value): &(Option<&str>, f32)| {
        let mut metric = name.map_or_else(|| vec![2 << 3, 7], |name| field(1, name));
        metric.push(12 << 3 | 5);
        metric.extend(value.to_le_bytes());
        field(2, metric)
    };
    metrics.iter().flat_map(encode).collect()
}
