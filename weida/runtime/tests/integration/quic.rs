//! Tests of the runtime over QUIC on loopback, between two runtimes or against a raw quinn peer.

mod access;
mod connections;
mod cursors;
mod daily_calls;
mod ending;
mod examples;
mod flows;
mod frames;
mod handover;
mod identity;
mod lifecycle;
mod loss;
mod ordering;
mod outbox;
mod path_reports;
mod patterns;
mod pubsub;
mod pushpull;
mod raw_peer;
mod reconnect;
mod rejections;
mod released_api;
mod reqrep;
mod segments;
mod stats;
mod transfers;
