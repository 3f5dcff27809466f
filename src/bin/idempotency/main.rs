//! The `idempotency` CLI, with which operators inspect, reconcile, erase and purge records.
//!
//! [`options`] defines the commands, and [`run`] calls the function of the chosen one. A command opens the [`store`],
//! prints its results through an [`Output`], and returns a [`Failure`] to set the exit code. A command that changes a
//! key first checks its record and asks for confirmation, and then leaves the write to the library's
//! `IdempotencyLayer`. The [glossary](../../../ARCHITECTURE.md#glossary) defines the terms.

mod apply;
mod change;
mod confirm;
#[cfg(any(feature = "mysql", feature = "postgres", feature = "redis"))]
mod connect;
mod details;
#[cfg(feature = "encryption")]
mod encryption;
mod encryption_check;
mod failure;
mod forget;
mod half_done;
mod interrupt;
mod list;
mod maintain;
mod options;
mod output;
mod progress;
mod quote;
mod raw_json;
mod records;
mod response;
mod resume;
mod settle;
mod show;
mod stats;
mod store;
mod summary;
mod work;

use std::process::ExitCode;

use clap::Parser;

use crate::{
    failure::Failure,
    options::{Command, Options},
    output::Output,
};

fn main() -> ExitCode {
    let options = match Options::try_parse() {
        Ok(options) => options,
        Err(error) => return failure::report_usage(&error),
    };

    let result = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(run(&options)),
        Err(error) => Err(error.into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// Runs the chosen command, and flushes its output.
async fn run(options: &Options) -> Result<(), Failure> {
    let output = &mut Output::new(options.json);
    match &options.command {
        Command::Migrate(args) => maintain::migrate(options, args, output).await?,
        Command::Schema(args) => maintain::schema(options, args, output)?,
        Command::List(args) => list::list(options, args, output).await?,
        Command::Stats(args) => stats::stats(options, args, output).await?,
        Command::Show(args) => show::show(options, args, output).await?,
        Command::SettleStep(args) => resume::settle_step(options, args, output).await?,
        Command::RetractStep(args) => resume::retract_step(options, args, output).await?,
        Command::Resume(args) => resume::resume(options, args, output).await?,
        Command::Apply(args) => apply::apply(options, args, output).await?,
        Command::Settle(args) => settle::settle(options, args, output).await?,
        Command::Release(args) => settle::release(options, args, output).await?,
        Command::Erase(args) => forget::erase(options, args, output).await?,
        Command::Forget(args) => forget::forget(options, args, output).await?,
        Command::Purge => maintain::purge(options, output).await?,
    }
    output.flush()?;

    if interrupt::is_requested() {
        return Err(Failure::Interrupted("interrupted, but the command has finished".to_owned()));
    }
    Ok(())
}
