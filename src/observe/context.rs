//! What log events say about their request: its route, its status and its unresolved step.
//!
//! These values are kept in a task-local, so the code that emits an event need not know them. A front end opens that
//! context with [`Route::around`], [`responded`] and [`left_unresolved`] fill it in, and `log.rs` reads it.

use std::cell::RefCell;

use http::{Extensions, StatusCode};
use tokio::task_local;

task_local! {
    /// The context of the request or job that is being polled.
    static CONTEXT: RefCell<LogContext>;
}

/// The route pattern that matched a request, such as `/orders/{id}`. Unlike the path, it contains no user data.
#[derive(Debug, Clone, Default)]
pub(crate) enum Route {
    /// No router has provided a pattern, or the work is not part of a request.
    #[default]
    Unknown,
    #[cfg(feature = "axum")]
    Axum(axum::extract::MatchedPath),
    #[cfg(feature = "actix-web")]
    Actix(std::sync::Arc<str>),
}

impl Route {
    /// Returns the route that a router has left in a request's extensions.
    #[cfg_attr(not(feature = "axum"), expect(unused_variables, reason = "only axum leaves its pattern there"))]
    pub(crate) fn of(extensions: &Extensions) -> Self {
        #[cfg(feature = "axum")]
        if let Some(pattern) = extensions.get::<axum::extract::MatchedPath>() {
            return Self::Axum(pattern.clone());
        }
        Self::Unknown
    }

    /// Wraps a request or a job, so that its events name this route in whatever task it is polled.
    pub(crate) fn around<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CONTEXT.scope(RefCell::new(LogContext::new(self)), future)
    }

    /// Calls a function, whose events name this route.
    pub(crate) fn during(self, function: impl FnOnce()) {
        CONTEXT.sync_scope(RefCell::new(LogContext::new(self)), function);
    }

    /// Returns the route of the request that is being polled, so that nested work can name it too.
    pub(crate) fn current() -> Self {
        CONTEXT.try_with(|context| context.borrow().route.clone()).unwrap_or_default()
    }

    /// Calls a function with the route pattern of the request that is being polled.
    ///
    /// This is cheaper than [`current`](Self::current), whose clone writes to a reference count that all threads share.
    pub(crate) fn with_current_pattern<T>(function: impl Fn(Option<&str>) -> T) -> T {
        match CONTEXT.try_with(|context| function(context.borrow().route.pattern())) {
            Ok(output) => output,
            Err(_outside_of_request) => function(None),
        }
    }

    pub(super) fn pattern(&self) -> Option<&str> {
        match self {
            Self::Unknown => None,
            #[cfg(feature = "axum")]
            Self::Axum(pattern) => Some(pattern.as_str()),
            #[cfg(feature = "actix-web")]
            Self::Actix(pattern) => Some(pattern),
        }
    }
}

/// What is known so far about a request or a job.
#[derive(Debug, Clone, Default)]
pub(super) struct LogContext {
    pub(super) route: Route,
    /// The status with which the handler has responded.
    pub(super) status: Option<StatusCode>,
    /// The name of the step that the run has left [unresolved](../../ARCHITECTURE.md#glossary).
    pub(super) unresolved_step: Option<Box<str>>,
}

impl LogContext {
    fn new(route: Route) -> Self {
        Self { route, status: None, unresolved_step: None }
    }

    /// Returns a copy of the current context, or an empty context outside of any request or job.
    pub(super) fn current() -> Self {
        CONTEXT.try_with(|context| context.borrow().clone()).unwrap_or_default()
    }
}

/// Adds the status of the handler's response to the current context, if there is one.
pub(crate) fn responded(status: StatusCode) {
    let _ = CONTEXT.try_with(|context| context.borrow_mut().status = Some(status));
}

/// Adds the step that the run leaves unresolved to the current context, if there is one.
pub(crate) fn left_unresolved(step: &str) {
    let _ = CONTEXT.try_with(|context| context.borrow_mut().unresolved_step = Some(step.into()));
}
