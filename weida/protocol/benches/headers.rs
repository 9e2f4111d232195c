//! Benchmarks of header encoding and decoding, the fixed cost of each message.
//!
//! Targets on a desktop core: 60 ns to decode a minimal DATA header, 100 ns to encode one.

use std::hint::black_box;

use bytes::Bytes;
use criterion::{Criterion, criterion_group, criterion_main};
use weida_core::filter;
use weida_protocol::{
    DataHeader, FrameKind, HeadDecoder, SubscriptionHeader, decode_head, encode_frame,
};

fn minimal_header() -> DataHeader<'static> {
    DataHeader::addressed("/jobs")
}

fn pubsub_header() -> DataHeader<'static> {
    DataHeader {
        content_len: Some(64),
        topic: Some("plant.7.temp"),
        sequence: Some(70_000),
        ..DataHeader::addressed("/readings")
    }
}

fn traced_header() -> DataHeader<'static> {
    DataHeader {
        content_type: Some("application/json"),
        traceparent: Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
        tracestate: Some("a=b"),
        ..pubsub_header()
    }
}

fn frame(header: &DataHeader<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    encode_frame(FrameKind::Data, header, &mut out).expect("the header is legal");
    out
}

fn headers(criterion: &mut Criterion) {
    for (name, header) in [
        ("minimal", minimal_header()),
        ("published", pubsub_header()),
        ("traced", traced_header()),
    ] {
        let bytes = frame(&header);
        let header_start = bytes.len() - {
            let mut map = Vec::new();
            weida_protocol::FrameHeader::encode(&header, &mut map).expect("the header is legal");
            map.len()
        };
        criterion.bench_function(&format!("decode/{name}"), |bencher| {
            bencher.iter(|| DataHeader::decode(black_box(&bytes[header_start..])));
        });
        criterion.bench_function(&format!("decode_frame/{name}"), |bencher| {
            bencher.iter(|| decode_head(black_box(&bytes), 16_384));
        });
        let mut out = Vec::with_capacity(1024);
        criterion.bench_function(&format!("encode_frame/{name}"), |bencher| {
            bencher.iter(|| {
                out.clear();
                encode_frame(FrameKind::Data, black_box(&header), &mut out)
            });
        });
    }
    let chunk = Bytes::from([frame(&minimal_header()), vec![0; 64]].concat());
    criterion.bench_function("feed/minimal", |bencher| {
        bencher.iter(|| HeadDecoder::new(16_384).feed(&mut black_box(chunk.clone())));
    });
    let mut out = Vec::with_capacity(1024);
    criterion.bench_function("encode_frame/subscribe", |bencher| {
        bencher.iter(|| {
            out.clear();
            let header = SubscriptionHeader::new(black_box("/md"), black_box("px.*"));
            encode_frame(FrameKind::Subscribe, &header, &mut out)
        });
    });
    criterion.bench_function("filter/match", |bencher| {
        bencher.iter(|| {
            filter::matches(
                black_box("plant.7.line.3.temp"),
                black_box("plant.*.line.#"),
            )
        });
    });
}

criterion_group!(benches, headers);
criterion_main!(benches);
