//! Checks that workers forked from one process never generate the same fencing token or idempotency key.

use std::{
    collections::HashSet,
    convert::Infallible,
    error::Error,
    io::{Read, Write, pipe},
    process,
};

use http::Request;
use tower::{ServiceBuilder, ServiceExt, service_fn};
use tower_idempotency::{client::KeyLayer, store::Token};
use uuid::Uuid;

const WORKERS: usize = 2;
const DRAWN: usize = 100;

fn main() -> Result<(), Box<dyn Error>> {
    // Each generator has been used when the workers are forked.
    let mut drawn = vec![Uuid::new_v4().to_string()];
    drawn.extend(draw()?);
    let (mut reader, mut writer) = pipe()?;
    for _ in 0..WORKERS {
        // SAFETY: this process has one thread.
        match unsafe { libc::fork() } {
            0 => {
                let lines = draw()?.join("\n") + "\n";
                writer.write_all(lines.as_bytes())?;
                process::exit(0);
            }
            -1 => return Err(std::io::Error::last_os_error().into()),
            _ => {}
        }
    }
    drop(writer);
    let mut lines = String::new();
    reader.read_to_string(&mut lines)?;
    drawn.extend(lines.lines().map(str::to_owned));

    let different: HashSet<_> = drawn.iter().collect();
    assert_eq!(drawn.len(), 1 + (1 + WORKERS) * 2 * DRAWN);
    assert_eq!(different.len(), drawn.len(), "tokens or keys were drawn twice");
    println!("{} tokens and keys of {WORKERS} forked workers and their master, none of them twice", drawn.len());
    Ok(())
}

/// Draws tokens, and the keys that a client sends.
fn draw() -> Result<Vec<String>, Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let key = |request: Request<()>| async move { Ok::<_, Infallible>(request.headers()["idempotency-key"].clone()) };
    let client = ServiceBuilder::new().layer(KeyLayer::new()).service(service_fn(key));
    let mut drawn = Vec::new();
    for _ in 0..DRAWN {
        drawn.push(Token::random().as_uuid().to_string());
        let key = runtime.block_on(client.clone().oneshot(Request::post("/").body(())?))?;
        drawn.push(key.to_str()?.trim_matches('"').to_owned());
    }
    Ok(drawn)
}
