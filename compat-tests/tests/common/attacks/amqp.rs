//! Just enough of AMQP 1.0 to log in, and to send or receive on one link.

use super::listener::{Direction, Login};
use super::user::Credential;
use super::wire::Wire;

const NULL: &[u8] = &[0x40];
const TRUE: &[u8] = &[0x41];
const FALSE: &[u8] = &[0x42];
const ZERO: &[u8] = &[0x43];
/// A window or credit of 65,536.
const PLENTY: &[u8] = &[0x70, 0, 1, 0, 0];

fn short(constructor: u8, bytes: &[u8]) -> Vec<u8> {
    [&[constructor, u8::try_from(bytes.len()).unwrap()], bytes].concat()
}

fn described(code: u8, fields: &[&[u8]]) -> Vec<u8> {
    let list = [vec![u8::try_from(fields.len()).unwrap()], fields.concat()].concat();
    [vec![0, 0x53, code], short(0xC0, &list)].concat()
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let size = u32::try_from(body.len() + 8).unwrap().to_be_bytes();
    [&size, &[2, kind, 0, 0], body].concat()
}

async fn read_body(wire: &mut Wire) -> Option<Vec<u8>> {
    let head = wire.read(8).await?;
    let size = u32::from_be_bytes(head[..4].try_into().unwrap());
    wire.read(size as usize - 8).await
}

/// Reads frames up to the first with one of these descriptors. Fails at a `close`.
async fn read_until(wire: &mut Wire, codes: &[u8]) -> Option<Vec<u8>> {
    loop {
        let body = read_body(wire).await?;
        match body.get(2) {
            Some(code) if codes.contains(code) => return Some(body),
            Some(0x18) => return None,
            _ => {}
        }
    }
}

/// Logs in and attaches a link to `data`. A refused link leaves the connection open.
pub(crate) async fn log_in(
    wire: &mut Wire,
    credential: &Credential,
    (login, direction): (Login, Direction),
    id: &str,
) -> Option<()> {
    let (mechanism, response) = match login {
        Login::Secret | Login::Token => (
            "PLAIN",
            format!("\0{}\0{}", credential.user, credential.password(login)),
        ),
        Login::Certificate => ("EXTERNAL", String::new()),
    };
    let init = [
        short(0xA3, mechanism.as_bytes()),
        short(0xA0, response.as_bytes()),
    ];
    wire.write(b"AMQP\x03\x01\0\0").await?;
    wire.read(8).await?;
    read_until(wire, &[0x40]).await?;
    wire.write(&frame(1, &described(0x41, &[&init[0], &init[1]])))
        .await?;
    let outcome = read_until(wire, &[0x44]).await?;
    outcome.ends_with(&[0x50, 0]).then_some(())?;

    let name = short(0xA1, id.as_bytes());
    let address = short(0xA1, b"data");
    let (role, source, target) = match direction {
        Direction::Publish => (FALSE, described(0x28, &[]), described(0x29, &[&address])),
        Direction::Subscribe => (TRUE, described(0x28, &[&address]), described(0x29, &[])),
    };
    let settled = [0x50, 1];
    let attach = [
        &*name, ZERO, role, &settled, NULL, &source, &target, NULL, NULL, ZERO,
    ];
    let frames = [
        described(0x10, &[&name]),
        described(0x11, &[NULL, ZERO, PLENTY, PLENTY]),
        described(0x12, &attach),
    ];
    wire.write(b"AMQP\0\x01\0\0").await?;
    wire.write(&frames.map(|body| frame(0, &body)).concat())
        .await?;
    wire.read(8).await?;
    match direction {
        // Wait for credit, or for the detach.
        Direction::Publish => read_until(wire, &[0x13, 0x16]).await.map(drop),
        Direction::Subscribe => {
            read_until(wire, &[0x12]).await?;
            let flow = described(0x13, &[NULL, PLENTY, ZERO, PLENTY, ZERO, ZERO, PLENTY]);
            wire.write(&frame(0, &flow)).await
        }
    }
}

/// Encodes the settled transfer with this delivery ID.
pub(crate) fn transfer(id: u32, payload: &[u8]) -> Vec<u8> {
    let tag = short(0xA0, &id.to_be_bytes());
    let id = [&[0x70][..], &id.to_be_bytes()].concat();
    let transfer = described(0x14, &[ZERO, &id, &tag, ZERO, TRUE]);
    frame(
        0,
        &[transfer, vec![0, 0x53, 0x75], short(0xA0, payload)].concat(),
    )
}

/// Encodes `payload` as the frames of a delivery that has more.
pub(crate) fn unfinished_transfer(id: u32, payload: &[u8]) -> Vec<u8> {
    let id = [&[0x70][..], &id.to_be_bytes()].concat();
    let transfer = described(0x14, &[ZERO, &id, &short(0xA0, b"t"), ZERO, TRUE, TRUE]);
    let size = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let section = [&[0, 0x53, 0x75, 0xB0], &size, payload].concat();
    let frames = section.chunks(16_000);
    Vec::from_iter(frames.flat_map(|chunk| frame(0, &[&transfer, chunk].concat())))
}

/// Encodes the frame that ends an [`unfinished_transfer`].
pub(crate) fn last_transfer() -> Vec<u8> {
    frame(0, &described(0x14, &[ZERO]))
}
