use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;

use super::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

struct Connection {
    client: TcpStream,
    socket: TcpStream,
    buffers: SocketBuffers,
}

impl Connection {
    fn sizes(&self) -> [usize; 2] {
        let socket = SockRef::from(&self.socket);
        [socket.recv_buffer_size(), socket.send_buffer_size()].map(Result::unwrap)
    }

    /// Moves `bytes` in each direction.
    fn exchange(&mut self, bytes: usize) {
        let mut chunk = [0; 2 * KIB];
        for _ in 0..bytes / chunk.len() {
            self.client.write_all(&chunk).unwrap();
            self.socket.read_exact(&mut chunk).unwrap();
            self.buffers.record_read(self.socket.as_fd(), chunk.len());
            let data = [IoSlice::new(&chunk)];
            let written = self.buffers.write(self.socket.as_fd(), &data).unwrap();
            self.client.read_exact(&mut chunk[..written]).unwrap();
        }
    }
}

/// Returns `count` connections that were all waiting when the first was accepted, or `None` on an
/// old kernel.
fn accept(limits: &SocketLimits, count: usize) -> Option<Vec<Connection>> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    options::set_tuning(listener.as_fd(), true, true).ok()?;
    limits.limit_backlog(listener.as_fd());
    let address = listener.local_addr().unwrap();
    let clients = Vec::from_iter((0..count).map(|_| TcpStream::connect(address).unwrap()));
    let connections = clients.into_iter().map(|client| {
        let (socket, _) = listener.accept().unwrap();
        client.set_nodelay(true).unwrap();
        socket.set_nodelay(true).unwrap();
        Connection {
            buffers: limits.apply(listener.as_fd(), socket.as_fd()),
            client,
            socket,
        }
    });
    Some(connections.collect())
}

#[test]
fn initial_size_follows_the_memory_and_the_sessions() {
    let memory = Arc::<SocketMemory>::default();
    let initial = |mib, sessions| memory.limits(mib * MIB, sessions).initial / KIB;
    let sizes = || [96, 768, 1536, 3000].map(|mib| initial(mib, 10_000));
    assert_eq!(sizes(), [8, 64, 128, 128]);
    memory.initial.store(200 * MIB, Relaxed);
    assert_eq!(sizes(), [8, 16, 32, 64]);
    assert_eq!([100, 100_000].map(|count| initial(1536, count)), [128, 8]);
}

#[test]
fn busy_sockets_grow_within_the_pool_and_return_it() {
    const HIGH: usize = 16 * MIB;
    let memory = Arc::<SocketMemory>::default();
    let Some(mut fleet) = accept(&memory.limits(HIGH, 10_000), 40) else {
        return;
    };
    for connection in &mut fleet {
        assert_eq!(connection.sizes(), [MIN_BYTES; 2]);
        connection.exchange(200 * KIB);
    }
    assert!(fleet[0].sizes().iter().all(|size| *size >= 64 * KIB));
    let total: usize = fleet.iter().flat_map(Connection::sizes).sum();
    let initial = fleet.len() * MIN_BYTES;
    assert!(total <= 2 * initial + HIGH / POOL_DIVISOR, "{total}");
    assert_eq!(memory.excess(0), total - initial);
    assert_eq!(memory.excess(HIGH), 0);
    drop(fleet);
    assert_eq!(memory.excess(0), 0);
}

#[test]
fn socket_that_is_not_served_holds_little_in_either_direction() {
    let memory = Arc::<SocketMemory>::default();
    let Some(mut fleet) = accept(&memory.limits(0, 1), 1) else {
        return;
    };
    let Connection {
        client,
        socket,
        buffers,
    } = &mut fleet[0];
    client.set_nonblocking(true).unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut bytes = vec![0; MIB];
    while client.write(&bytes).is_ok() {}
    assert!(socket.peek(&mut bytes).unwrap_or(0) <= MIN_BYTES);

    for length in [100, MIB] {
        let data = [IoSlice::new(&bytes[..length]), IoSlice::new(&[1])];
        let error = loop {
            if let Err(error) = buffers.write(socket.as_fd(), &data) {
                break error;
            }
        };
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        let unsent = options::line(socket.as_fd()).unwrap().unsent_bytes;
        assert!(unsent <= 2 * MIN_BYTES, "{unsent}");
        while client.read(&mut [0; 64 * KIB]).is_ok() {}
    }
}
