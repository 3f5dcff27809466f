//! The public items of version 0.1.2 that need the feature `actix-web`. `checks/actix` compiles them.

#![allow(dead_code, clippy::all, reason = "frozen code that is only compiled")]

use std::{fmt::Debug, future::Ready, time::Duration};

use actix_web::{Error, FromRequest, HttpRequest, ResponseError, body::{EitherBody, MessageBody}, dev::{Service, ServiceRequest, ServiceResponse, Transform}};
use futures_util::future::{Either, LocalBoxFuture, MapOk};
use tower_idempotency::*;

fn actix_scope<S: Store>(it: IdempotencyLayer<S>, scope: impl Fn(&HttpRequest) -> Option<Scope> + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::actix_scope(it, scope) }
fn actix_shutdown<S: Store>(it: &IdempotencyLayer<S>, deadline: Duration) -> impl Future<Output = usize> + Send + 'static { <IdempotencyLayer<S>>::actix_shutdown(it, deadline) }
fn layer_is_transform<S: Store, Inner, B>(it: IdempotencyLayer<S>) -> impl Transform<Inner, ServiceRequest, Response = ServiceResponse<EitherBody<B>>, Error = Error, Transform = ActixMiddleware<Inner>, InitError = (), Future = Ready<Result<ActixMiddleware<Inner>, ()>>> where Inner: Service<ServiceRequest, Response = ServiceResponse<B>, Error = Error> + 'static, B: MessageBody + 'static { it }
fn middleware_is_service<Inner, B>(it: ActixMiddleware<Inner>) -> impl Service<ServiceRequest, Response = ServiceResponse<EitherBody<B>>, Error = Error, Future = Either<MapOk<Inner::Future, fn(ServiceResponse<B>) -> ServiceResponse<EitherBody<B>>>, LocalBoxFuture<'static, Result<ServiceResponse<EitherBody<B>>, Error>>>> where Inner: Service<ServiceRequest, Response = ServiceResponse<B>, Error = Error> + 'static, B: MessageBody + 'static { it }
fn middleware_traits<Inner>(it: ActixMiddleware<Inner>) -> impl Debug + Unpin { it }
fn attempt_is_from_request(it: Attempt) -> impl FromRequest<Error = Unguarded, Future = Ready<Result<Attempt, Unguarded>>> { it }
fn transaction_is_from_request<DB: sqlx::Database>(it: SqlTransaction<DB>) -> impl FromRequest<Error = NoTransaction, Future = Ready<Result<SqlTransaction<DB>, NoTransaction>>> { it }
fn no_transaction_is_response_error(it: NoTransaction) -> impl ResponseError { it }
fn step_error_is_response_error<E: ResponseError>(it: StepError<E>) -> impl ResponseError { it }
fn transaction_error_is_response_error(it: TransactionError) -> impl ResponseError { it }
fn unguarded_is_response_error(it: Unguarded) -> impl ResponseError { it }
