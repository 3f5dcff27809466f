//! What version 0.1.7 adds for actix-web. `checks/actix` compiles them.
//!
//! `scripts/freeze-api` generated this file. Do not change it once that version is released.

#![allow(warnings, clippy::all, reason = "frozen code that is only compiled")]
