//! Measures first requests. Each client sends one request at a time.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use uuid::Uuid;

use crate::{
    Options, Outcome, Question,
    charge::order,
    database::{Database, Kind},
    measured::{Measured, print, print_added_latency},
    payment::{SHOP_BY_HAND, SHOP_UNPROTECTED, TICKET_SHOP, gateway_latency},
    server::{PAYMENT, PRODUCTION, REQUESTS, Server},
    sql::DEFAULT_POOL,
    store::BASELINE,
    written::Written,
};

const WARM_UP: Duration = Duration::from_millis(500);

/// Measures each server on an empty database.
pub async fn compare(database: &mut Database, options: &Options) -> Outcome<()> {
    let pool = match (options.pool, options.store) {
        (Some(pool), _) => pool,
        (None, Kind::Memory | Kind::Redis) => 1,
        (None, _) if matches!(options.question, Question::Payment | Question::Production) => DEFAULT_POOL,
        (None, _) => best_pool(database, options).await?,
    };
    let rows = ('a'..).zip(0..database.servers.len());
    if let Some(unknown) = options.only.iter().find(|wanted| rows.clone().all(|(letter, _)| letter != **wanted)) {
        return Err(format!("this store has no row ({unknown})").into());
    }
    let chosen = rows.filter(|(letter, _)| options.only.is_empty() || options.only.contains(letter));
    let chosen = Vec::from_iter(chosen.map(|(_, number)| number));
    let mut cases: Vec<_> = database.servers.iter().map(|name| (*name, Vec::new())).collect();
    if options.question == Question::Payment {
        return compare_payments(database, options, pool, &chosen, &mut cases).await;
    }
    for _ in 0..options.rounds {
        for &number in &chosen {
            cases[number].1.push(measure(database, options, pool, number).await?);
        }
    }
    print(&cases);
    Ok(())
}

/// Keeps each server for all rounds, so the rows of a round follow each other closely.
async fn compare_payments(
    database: &mut Database,
    options: &Options,
    pool: u32,
    chosen: &[usize],
    cases: &mut [(&str, Vec<Measured>)],
) -> Outcome<()> {
    let mut shops = Vec::new();
    for &number in chosen {
        let url = database.fresh();
        let server = Server::start(PAYMENT, &url, pool, number)?;
        let written = if options.store == Kind::Postgres { Some(Written::connect(&url).await?) } else { None };
        shops.push((number, Clients::connect(&server, options).await?, server, written));
    }
    for _ in 0..options.rounds {
        for (number, clients, server, written) in &mut shops {
            let measuring = clients.measure(server, options.time());
            cases[*number].1.push(match written {
                Some(written) => written.during(measuring).await?,
                None => measuring.await?,
            });
        }
    }
    print(cases);
    for number in [SHOP_BY_HAND, TICKET_SHOP] {
        print_added_latency(&cases[number], &cases[SHOP_UNPROTECTED].1);
    }
    for (number, _, _, written) in shops {
        if let Some(written) = written {
            println!("{:50} {}", cases[number].0, written.describe().await?);
        }
    }
    Ok(())
}

async fn best_pool(database: &mut Database, options: &Options) -> Outcome<u32> {
    let mut best = (0.0, 1);
    for pool in [1, 4, 16, 64] {
        let rate = measure(database, options, pool, BASELINE).await?.rate;
        println!("baseline throughput with --pool {pool}: {rate:.0} per second");
        best = if rate > best.0 { (rate, pool) } else { best };
    }
    Ok(best.1)
}

async fn measure(database: &mut Database, options: &Options, pool: u32, number: usize) -> Outcome<Measured> {
    let kind = if options.question == Question::Production { PRODUCTION } else { REQUESTS };
    let server = Server::start(kind, &database.fresh(), pool, number)?;
    Clients::connect(&server, options).await?.measure(&server, options.time()).await
}

/// Clients that have warmed their server up.
pub struct Clients(Vec<Client>);

impl Clients {
    pub async fn connect(server: &Server, options: &Options) -> Outcome<Self> {
        let connecting = (0..options.connections).map(|_| Client::connect(server, options.request));
        let mut clients = try_join_all(connecting).await?;
        try_join_all(clients.iter_mut().map(|client| client.run(WARM_UP))).await?;
        Ok(Self(clients))
    }

    /// Lets each client pause for a random time before each request.
    pub fn pausing_for_up_to(mut self, longest: Duration) -> Self {
        self.0.iter_mut().for_each(|client| client.longest_pause = longest);
        self
    }

    pub async fn measure(&mut self, server: &Server, time: Duration) -> Outcome<Measured> {
        // Clients that start together would return from a slow gateway together, and queue for the pool in bursts.
        let gap = gateway_latency() / u32::try_from(self.0.len())?;
        let running = try_join_all(self.0.iter_mut().zip(0..).map(async |(client, number)| {
            if !gap.is_zero() {
                tokio::time::sleep(gap * number).await;
            }
            client.run(time).await
        }));
        Measured::of(server.pid(), async { Ok(running.await?.concat()) }).await
    }
}

struct Client {
    stream: TcpStream,
    body: String,
    received: Vec<u8>,
    longest_pause: Duration,
}

impl Client {
    async fn connect(server: &Server, bytes: usize) -> Outcome<Self> {
        let stream = TcpStream::connect(server.addr).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, body: order(bytes), received: Vec::with_capacity(4096), longest_pause: Duration::ZERO })
    }

    /// Returns the latencies in microseconds.
    async fn run(&mut self, time: Duration) -> Outcome<Vec<f64>> {
        let (start, mut latencies) = (Instant::now(), Vec::new());
        while start.elapsed() < time {
            if !self.longest_pause.is_zero() {
                let random = Uuid::new_v4().as_bytes()[0];
                tokio::time::sleep(self.longest_pause * u32::from(random) / 255).await;
            }
            let sent = Instant::now();
            self.request(Uuid::new_v4()).await?;
            latencies.push(sent.elapsed().as_secs_f64() * 1e6);
        }
        Ok(latencies)
    }

    async fn request(&mut self, key: Uuid) -> Outcome<()> {
        let body = &self.body;
        let request = format!(
            "POST /v1/charges HTTP/1.1\r\nhost: localhost\r\nidempotency-key: {key}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.stream.write_all(request.as_bytes()).await?;
        self.received.clear();
        let (mut open, mut expected) = (true, true);
        while open && expected && !self.received.ends_with(b"\"}") {
            open = self.stream.read_buf(&mut self.received).await? > 0;
            expected = self.received.starts_with(b"HTTP/1.1 201");
        }
        let text = String::from_utf8_lossy(&self.received[..self.received.len().min(512)]);
        if !open || !expected || text.contains("idempotent-replayed: true") {
            return Err(format!("a response that was not expected: {text}").into());
        }
        Ok(())
    }
}
