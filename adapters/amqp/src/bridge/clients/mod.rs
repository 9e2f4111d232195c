//! Routes to and from clients of our AMQP 1.0 listener.
//!
//! | File | Job |
//! | --- | --- |
//! | `inlets` | what a client sends, into its routes |
//! | `outlets`, `owed`, `copies` | what clients read, out of its routes |
//! | `questions` | requests to clients, and their answers |

mod copies;
mod inlets;
mod outlets;
mod owed;
mod questions;

pub(crate) use copies::{Budget, Copies};
pub(crate) use inlets::{Inlet, Inlets, Sender, Settled};
pub(crate) use outlets::Outflow;
pub(crate) use owed::{Owed, Said};
pub(crate) use questions::Questions;
