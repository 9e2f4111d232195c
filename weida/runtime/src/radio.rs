//! RADIO/DISH: delivers the latest segment of each topic and drops outdated ones.
//!
//! ```text
//! Radio ─▶ Segment ─▶ SegmentCopy per dish ─▶ stream per layer ─┐
//!    └──▶ datagram ─▶ DishFlow per dish and topic ──────────────┼─▶ DishInbox ─▶ Dish
//! Peer  ─▶ Segment ─▶ one SegmentCopy ──────────────────────────┘   or any receiver
//! ```
//!
//! A *segment* is a numbered unit of a topic, such as a group of video frames, with up to 16
//! *layers* of decreasing importance. Opening a segment supersedes the previous one, and receivers
//! discard segments older than the latest they have seen. See
//! `docs/internals/wire-protocol.md#segments`.
//!
//! - `segment.rs` is the application's handle for writing a segment.
//! - `copy.rs` sends one segment to one receiver.
//! - `topics.rs` numbers segments and tracks the latest copies.
//! - `dish_flow.rs` sends datagram segments to one dish.
//! - `inbox.rs` is the receiving side.

mod copy;
mod dish_flow;
mod drops;
mod inbox;
mod join;
mod layer;
mod peer_segments;
mod segment;
mod topics;
mod transmitter;

pub use drops::DishDrops;
pub use inbox::Received;
pub use join::JoinTerms;
pub use segment::{MAX_SEGMENT_LAYERS, Segment, SegmentTerms};

pub(crate) use inbox::DishInbox;
pub(crate) use peer_segments::PeerSegments;
pub(crate) use topics::TopicTable;
pub(crate) use transmitter::Transmitter;
