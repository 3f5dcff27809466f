//! Generates a service's configuration: its front end, its options and its handler.

use std::{fmt, sync::Arc};

use axum::body::Body;
use fastrand::Rng;
use http::{HeaderMap, HeaderName, Response};
use http_body_util::BodyExt;
use tower_idempotency::{IdempotencyKey, OnAbandoned, store::RecordId};

use super::{
    capacity::Capacity,
    handler::Failure,
    program::{Program, Shape},
    recovery::Recovery,
    sale::{Booking, Order},
};

/// The header with the status that a resumable handler means, whatever its protocol.
pub(super) const MEANT: &str = "x-status";

/// The status that only the `outcome` function takes for an interruption.
pub(super) const LOCKED: u16 = 423;

#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) key: String,
    pub(crate) front: Front,
    pub(super) waits: bool,
    /// `None` stands for the default.
    pub(super) policy: Option<OnAbandoned>,
    pub(crate) recovery: Option<Recovery>,
    /// The status that the application's error type gives to a failure of the engine.
    pub(super) catch_all: u16,
    pub(super) protocol: Protocol,
    /// Whether a plain layer with records of its own is around the resumable one.
    pub(super) has_outer_layer: bool,
    pub(super) capacity: Capacity,
    /// The size of each response body, and of the results of commits and enclosing steps.
    pub(crate) payload_bytes: usize,
    pub(crate) program: Arc<Program>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Front {
    Layer,
    RecommendedLayer,
    Once,
}

/// How a resumable handler says that its response is not final.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    OutcomeFunction,
    /// The preset, with the status in the trailers.
    Grpc,
}

impl Setup {
    pub(crate) fn generate(seed: u64, shape: Shape) -> Self {
        let mut rng = Rng::with_seed(seed).fork();
        Self {
            key: format!("k{seed}"),
            front: [Front::Layer, Front::RecommendedLayer, Front::Once][rng.usize(..3)],
            waits: false,
            policy: Some(OnAbandoned::Rerun),
            recovery: None,
            catch_all: if rng.bool() { 500 } else { 410 },
            program: Arc::new(Program::generate(&mut rng, shape)),
            protocol: match rng.u8(..4) {
                0 if shape.is_resumable => Protocol::OutcomeFunction,
                1 if shape.is_resumable => Protocol::Grpc,
                _ => Protocol::Http,
            },
            has_outer_layer: false,
            capacity: Capacity::default(),
            payload_bytes: 0,
        }
    }

    /// Sets the recovery function. A shop needs a saved order for that, and is `recommended` if it has none.
    pub(crate) fn recovering(mut self, recovery: Option<Recovery>) -> Self {
        self.recovery = recovery.filter(|_| self.program.sale().is_none_or(|sale| sale.order != Order::Unsaved));
        if self.program.is_resumable {
            self.recovery = self.recovery.map(|_| Recovery::Finish);
        }
        if self.program.sale().is_some() && self.recovery.is_none() && self.front == Front::Layer {
            self.front = Front::RecommendedLayer;
        }
        self
    }

    pub(crate) fn id(&self) -> RecordId {
        RecordId::new("shop".into(), IdempotencyKey::new(&self.key).unwrap())
    }

    pub(super) fn is_recommended(&self) -> bool {
        self.program.is_resumable
            || self.front == Front::RecommendedLayer
            || self.front == Front::Once && self.program.sale().is_some()
    }

    /// Returns the number of the run, with leading zeros.
    pub(super) fn body(&self, run: usize) -> String {
        "0".repeat(self.payload_bytes) + &run.to_string()
    }

    /// Returns the response of a resumable handler, which states no outcome.
    pub(super) fn respond(&self, run: usize, result: Result<(), Failure>) -> Response<Body> {
        let status = match result {
            Ok(()) => 200,
            Err(Failure::NothingDone) => 503,
            Err(Failure::Interrupted) if self.protocol == Protocol::OutcomeFunction => LOCKED,
            Err(Failure::Interrupted) => 504,
            Err(Failure::Declined) => 410,
            Err(Failure::DeclinedAndDone) => 402,
            Err(Failure::Refused(status)) => status,
            Err(Failure::Ours) => self.catch_all,
            Err(Failure::Unexpected | Failure::Error | Failure::Panic) => 500,
        };
        let (head, body) = (Response::builder().header(MEANT, status), Body::from(self.body(run)));
        if self.protocol != Protocol::Grpc {
            return head.status(status).body(body).unwrap();
        }
        let codes = [(200, 0), (401, 16), (402, 9), (403, 7), (409, 6), (410, 5), (500, 13), (503, 14), (504, 4)];
        let (_, code) = codes.into_iter().find(|(meant, _)| *meant == status).unwrap();
        let trailers = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), code.into())]);
        head.body(Body::new(body.with_trailers(async { Some(Ok(trailers)) }))).unwrap()
    }

    /// Returns whether the service runs the recovery scan.
    pub(super) fn scans(&self) -> bool {
        self.is_recommended() || self.recovery.is_some()
    }

    /// Returns whether this is a plain layer with the default policy.
    pub(super) fn runs_at_most_once(&self) -> bool {
        let Program { has_transaction, is_resumable, .. } = *self.program;
        self.policy.is_none() && self.front != Front::Once && !has_transaction && !is_resumable
    }

    /// Returns whether a shop has to say itself that its 500 is an interruption.
    pub(super) fn needs_mark(&self) -> bool {
        self.program.sale().is_some_and(|sale| self.front == Front::Layer || sale.booking == Booking::Bare)
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { front, waits, policy, recovery, catch_all, program, protocol, has_outer_layer, .. } = self;
        let mode = if program.has_transaction { "transactional " } else { "" };
        let mode = if program.is_resumable { "resumable " } else { mode };
        writeln!(f, "{mode}{front:?}, {policy:?}, waits: {waits}, a failure of the engine becomes {catch_all}")?;
        writeln!(f, "{protocol:?}, behind a plain layer: {has_outer_layer}")?;
        writeln!(f, "{:?}, payloads of {} bytes", self.capacity, self.payload_bytes)?;
        recovery.iter().try_for_each(|recovery| writeln!(f, "its recovery: {recovery:?}"))?;
        program.fmt(f)
    }
}
