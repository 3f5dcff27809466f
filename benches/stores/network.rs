//! Proxies between the server and the database, which add network latency, and count round trips or bytes.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

/// The bytes that [`counted`] has passed to its server.
pub static SENT: AtomicUsize = AtomicUsize::new(0);

/// How often a connection through any proxy has sent something after it had got a reply.
pub static ROUND_TRIPS: AtomicUsize = AtomicUsize::new(0);

/// Bytes for the server, and when they arrive. No bytes end the connection.
type Packet = (Instant, Arc<TcpStream>, Vec<u8>);

/// Returns a port that leads to this one, and adds `delay` to each round trip.
///
/// Packets travel side by side as on a wire, so a driver that pipelines keeps its advantage. This uses threads, because
/// Tokio's timers round up to milliseconds.
pub fn delayed(port: u16, delay: Duration) -> io::Result<u16> {
    let (wire, packets) = mpsc::channel::<Packet>();
    thread::spawn(move || {
        for (due, server, bytes) in packets {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            deliver(&server, &bytes);
        }
    });
    proxy(port, move |server, bytes| _ = wire.send((Instant::now() + delay, Arc::clone(server), bytes.to_vec())))
}

/// Returns a port that leads to this one, and adds the bytes for the server to [`SENT`].
pub fn counted(port: u16) -> io::Result<u16> {
    proxy(port, |server, bytes| {
        SENT.fetch_add(bytes.len(), Relaxed);
        deliver(server, bytes);
    })
}

fn proxy(port: u16, send: impl Fn(&Arc<TcpStream>, &[u8]) + Clone + Send + 'static) -> io::Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let own = listener.local_addr()?.port();
    thread::spawn(move || {
        for client in listener.incoming().flatten().map(Arc::new) {
            // The database may still be starting.
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)).map(Arc::new) else { continue };
            let (send, to) = (send.clone(), Arc::clone(&server));
            let has_reply = Arc::new(AtomicBool::new(true));
            let had_reply = Arc::clone(&has_reply);
            read(Arc::clone(&client), move |bytes| {
                if !bytes.is_empty() && had_reply.swap(false, Relaxed) {
                    ROUND_TRIPS.fetch_add(1, Relaxed);
                }
                send(&to, bytes);
            });
            read(server, move |bytes| {
                has_reply.store(true, Relaxed);
                deliver(&client, bytes);
            });
        }
    });
    Ok(own)
}

fn read(from: Arc<TcpStream>, forward: impl Fn(&[u8]) + Send + 'static) {
    let _ = from.set_nodelay(true);
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 18];
        while let Ok(length @ 1..) = (&*from).read(&mut buffer) {
            forward(&buffer[..length]);
        }
        forward(&[]);
    });
}

fn deliver(mut to: &TcpStream, bytes: &[u8]) {
    if bytes.is_empty() || to.write_all(bytes).is_err() {
        let _ = to.shutdown(Shutdown::Both);
    }
}
