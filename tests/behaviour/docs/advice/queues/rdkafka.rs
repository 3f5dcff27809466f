//! A stand-in for rdkafka, which takes minutes to build. It has one partition, and librdkafka's defaults for offsets.

use std::{
    collections::{HashMap, VecDeque},
    io,
    sync::{Arc, Mutex},
};

/// A partition, and the state of its consumer group.
#[derive(Default)]
pub(super) struct Partition {
    pub(super) payloads: Vec<Option<Vec<u8>>>,
    /// Where the next consumer starts. A stored offset is committed at once.
    pub(super) committed: Option<usize>,
    /// What the next calls of `recv` return.
    pub(super) errors: VecDeque<Severity>,
    /// Makes the next attempt to store an offset fail.
    pub(super) has_moved: bool,
}

#[derive(PartialEq)]
pub(super) enum Severity {
    Transient,
    Fatal,
}

pub(crate) struct ClientConfig {
    partition: Arc<Mutex<Partition>>,
    settings: HashMap<&'static str, &'static str>,
}

pub(super) struct BorrowedMessage {
    offset: usize,
    payload: Option<Vec<u8>>,
}

pub(super) trait Message {
    fn payload(&self) -> Option<&[u8]>;
}

impl ClientConfig {
    pub(super) fn of(partition: &Arc<Mutex<Partition>>) -> Self {
        Self { partition: Arc::clone(partition), settings: HashMap::new() }
    }

    pub(super) fn set(&mut self, name: &'static str, value: &'static str) -> &mut Self {
        self.settings.insert(name, value);
        self
    }

    pub(super) fn create(&self) -> io::Result<consumer::StreamConsumer> {
        self.settings.get("group.id").ok_or(io::ErrorKind::InvalidInput)?;
        Ok(consumer::StreamConsumer::new(self))
    }
}

impl Message for BorrowedMessage {
    fn payload(&self) -> Option<&[u8]> {
        self.payload.as_deref()
    }
}

pub(super) mod consumer {
    use std::{
        future::pending,
        mem,
        sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    };

    use super::*;

    pub(crate) struct StreamConsumer {
        partition: Arc<Mutex<Partition>>,
        position: AtomicUsize,
        stores_offsets: bool,
        has_failed: AtomicBool,
    }

    pub(in super::super) trait Consumer {
        fn client(&self) -> &Self;
        fn subscribe(&self, topics: &[&str]) -> io::Result<()>;
        fn store_offset_from_message(&self, message: &BorrowedMessage) -> io::Result<()>;
    }

    impl StreamConsumer {
        pub(super) fn new(config: &ClientConfig) -> Self {
            let partition = config.partition.lock().unwrap();
            let is_earliest = config.settings.get("auto.offset.reset") == Some(&"earliest");
            let reset = if is_earliest { 0 } else { partition.payloads.len() };
            Self {
                partition: Arc::clone(&config.partition),
                position: partition.committed.unwrap_or(reset).into(),
                stores_offsets: config.settings.get("enable.auto.offset.store") != Some(&"false"),
                has_failed: false.into(),
            }
        }

        pub(in super::super) async fn recv(&self) -> io::Result<BorrowedMessage> {
            match self.next() {
                Some(result) => result,
                None => pending().await,
            }
        }

        pub(crate) fn fatal_error(&self) -> Option<()> {
            self.has_failed.load(SeqCst).then_some(())
        }

        fn next(&self) -> Option<io::Result<BorrowedMessage>> {
            let mut partition = self.partition.lock().unwrap();
            if let Some(severity) = partition.errors.pop_front() {
                self.has_failed.store(severity == Severity::Fatal, SeqCst);
                return Some(Err(io::Error::other("the broker has failed")));
            }
            let offset = self.position.fetch_add(1, SeqCst);
            let payload = partition.payloads.get(offset)?.clone();
            if self.stores_offsets {
                partition.committed = Some(offset + 1);
            }
            Some(Ok(BorrowedMessage { offset, payload }))
        }
    }

    impl Consumer for StreamConsumer {
        fn client(&self) -> &Self {
            self
        }

        fn subscribe(&self, _topics: &[&str]) -> io::Result<()> {
            Ok(())
        }

        fn store_offset_from_message(&self, message: &BorrowedMessage) -> io::Result<()> {
            let mut partition = self.partition.lock().unwrap();
            if mem::take(&mut partition.has_moved) {
                return Err(io::Error::other("the partition is not assigned"));
            }
            partition.committed = Some(message.offset + 1);
            Ok(())
        }
    }
}
