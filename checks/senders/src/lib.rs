//! The examples of `docs/senders.md` that need other libraries, and their tests. `scripts/check-libraries` runs them.

pub mod recipes {
    pub mod lambda;
    pub mod webhooks;
}

#[cfg(test)]
mod tests {
    mod gzip;
    mod lambda;
    mod webhooks;
}
