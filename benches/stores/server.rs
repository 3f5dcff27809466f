//! Runs the benchmarked server in a separate process.

use std::{
    env,
    io::{self, BufRead, BufReader, Read},
    net::SocketAddr,
    process::{Child, Command, Stdio, exit},
    sync::atomic::Ordering::Relaxed,
    thread,
};

use axum::Router;
use tokio::net::TcpListener;

use crate::{
    Outcome,
    charge::PADDING,
    payment,
    production::{self, Work},
    store,
};

/// The first argument of a server, which says what it serves.
pub const REQUESTS: &str = "serve";
pub const PAYMENT: &str = "serve-payment";
pub const PRODUCTION: &str = "serve-production";
pub const LATENCY: &str = "serve-latency";

/// Serves on an empty database until the process is killed or its input ends.
pub async fn run(kind: &str, url: &str, pool: u32, number: usize) -> Outcome<()> {
    thread::spawn(|| {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        exit(0);
    });
    let route = match kind {
        PAYMENT => payment::open(url, pool, number).await?,
        PRODUCTION => production::open(url, pool, number, Work::InsertRow).await?,
        // An insert would add its own round trips, and wait for the pool.
        LATENCY => production::open(url, pool, number, Work::Nothing).await?,
        _ => store::open(url, pool, Some(number)).await?.swap_remove(number).1,
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    Ok(axum::serve(listener, Router::new().route("/v1/charges", route)).await?)
}

/// Killed when dropped.
pub struct Server {
    process: Child,
    pub addr: SocketAddr,
}

impl Server {
    /// Starts the one with this number among the servers of its kind.
    pub fn start(kind: &str, url: &str, pool: u32, number: usize) -> Outcome<Self> {
        let mut process = Command::new(env::current_exe()?)
            .arg(kind)
            .args([url, &pool.to_string(), &number.to_string(), &PADDING.load(Relaxed).to_string()])
            .arg(payment::GATEWAY_MS.load(Relaxed).to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("it is a pipe")).read_line(&mut line)?;
        let addr = line.trim().parse().map_err(|_| "the server did not start")?;
        Ok(Self { process, addr })
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
