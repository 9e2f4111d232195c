//! The library that speaks 0-9-1, behind our own words: nothing of it is seen outside this folder. Floor 4.
//!
//! | File | Job |
//! | --- | --- |
//! | `open` | an address to an open connection |
//! | `sieve` | bytes of a broker that the library would end the connection over |
//! | `pulse` | when the broker was last heard |
//! | `returns` | published messages that came back |
//! | `connection` | connections, channels, consumers, confirmations |
//! | `convert` | values and properties, both ways |

mod connection;
mod convert;
mod open;
mod pulse;
mod returns;
mod sieve;

pub(crate) use connection::{
    Answer, Change, Channel, Confirmation, Connection, Consume, Consumer, Delivered, Fault,
};
pub(crate) use open::open;
