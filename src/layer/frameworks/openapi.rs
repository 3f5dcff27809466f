//! Describes the idempotency layer in an OpenAPI document, as a utoipa modifier.
//!
//! Middleware is invisible to utoipa, so a generated client would know neither the header to send nor the errors to
//! expect. `modify` therefore gives each operation that the layer *guards*, which means deduplicates, three additions:
//!
//! 1. [`add_key_parameter`] adds the request header for the idempotency key.
//! 2. [`add_replay_header`] adds the response header that marks a *replay*, the stored response that a retry gets.
//! 3. [`add_rejections`] adds the layer's own errors, such as the 409 for a duplicate of a running request.
//!
//! [`describe_rejections`] builds those errors with the same code that responds to requests, so the document shows them
//! in the format that this layer really sends. Nothing that the application has documented is removed.
//!
//! In utoipa, `RefOr::T` is an item that is written out, and `RefOr::Ref` is a `$ref` to one.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use http::{HeaderName, Method, Response as HttpResponse, StatusCode, header};
use serde_json::Value;
use utoipa::{
    Modify,
    openapi::{
        Components, Content, Header, Object, ObjectBuilder, OpenApi, PathItem, Ref, RefOr, Required, Response, Schema,
        Type,
        example::ExampleBuilder,
        path::{Operation, Parameter, ParameterBuilder, ParameterIn},
    },
};

use crate::{
    key::KeySyntax,
    layer::{
        IdempotencyLayer,
        config::{rules::Rules, shared::Shared},
        outcome::Outcome,
        response::rejection::{OtherRun, RequestInfo},
    },
    reject::Rejection,
    response::REPLAYED,
    run::OnOutage,
};

/// The name of the schema for the layer's problem documents.
const PROBLEM_SCHEMA: &str = "IdempotencyProblem";

const PROBLEM_MEDIA_TYPE: &str = "application/problem+json";

/// The heading above the layer's rejections in the description of a response. [`is_documented`] searches for it, so
/// that a second call of `modify` adds nothing.
const REJECTIONS_HEADING: &str = "Idempotency:\n";

/// The description of the key header says for how many hours a response is kept, but only if that is in this range.
const MENTIONED_HOURS: Range<u64> = 1..10_000;

const SECONDS_PER_HOUR: u64 = 60 * 60;

const UUID_PATTERN: &str = "[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}";

/// The descriptions of the layer's rejections by status, such as `409`. Several rejections can share a status.
type RejectionsByStatus = BTreeMap<String, Response>;

/// Adds the layer to an OpenAPI document. Each guarded operation, by default each POST and PATCH, gets:
///
/// * The header that carries the key, with its syntax, and whether it is required.
/// * Each rejection that the layer can send, with an example. The examples match what clients receive, because your
///   [`rejection_response`](Self::rejection_response) function is applied to them.
/// * The header `Idempotent-Replayed` on the operation's own responses.
///
/// Existing content is preserved, and missing parts are added, even if an operation already describes the same status.
/// A response that refers to a component of this document is copied before it is extended. A response that refers to
/// another document is not changed. If the document already has a schema named `IdempotencyProblem`, that schema is
/// used. Calling `modify` twice is harmless, because each operation is documented only once.
///
/// In OpenAPI, an explicit status overrides `4XX`, `5XX` and `default`. So each status that the layer adds also gets
/// the media types and schemas of your range or default. Your headers, your own schema for `application/problem+json`
/// and the content of another document are not copied, so list a status explicitly if it needs those. If a preset's
/// rejections have your media type, they get your schema only if you have also set `rejection_response`.
///
/// An OpenAPI document does not show which router serves an operation. If the layer guards only some routers, modify
/// the documents of those routers before you merge or nest them.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use tower_idempotency::{IdempotencyLayer, MemoryStore};
/// use utoipa::{
///     Modify,
///     openapi::{HttpMethod, Info, OpenApi, PathItem, PathsBuilder, path::Operation},
/// };
///
/// // With the macros of utoipa: `let mut api = ApiDoc::openapi();`
/// let paths = PathsBuilder::new()
///     .path("/v1/charges", PathItem::new(HttpMethod::Post, Operation::new()));
/// let mut api = OpenApi::new(Info::new("Payments", "1"), paths);
///
/// IdempotencyLayer::new(MemoryStore::new()).require_key().modify(&mut api);
///
/// let charges = api.paths.get_path_operation("/v1/charges", HttpMethod::Post).unwrap();
/// assert!(charges.responses.responses.contains_key("409"));
/// # }
/// ```
impl<S> Modify for IdempotencyLayer<S> {
    fn modify(&self, api: &mut OpenApi) {
        let rules = &self.shared.rules;
        let rejections = describe_rejections(&self.shared);
        let mut components = api.components.take().unwrap_or_default();

        let mut has_changed_operation = false;
        for path in api.paths.paths.values_mut() {
            let path_parameters = path.parameters.clone().unwrap_or_default();
            for method in &rules.methods {
                let Some(operation) = operation_mut(path, method) else { continue };
                if is_documented(operation) {
                    continue;
                }

                add_key_parameter(operation, &path_parameters, &self.shared, &components);
                // The rejections come last, because they are never replayed and must not get the replay header.
                add_replay_header(operation, rules, &components);
                add_rejections(operation, &rejections, rules, &components);
                has_changed_operation = true;
            }
        }

        let refers_to_problem = rejections.values().any(|rejection| rejection.content.contains_key(PROBLEM_MEDIA_TYPE));
        if has_changed_operation && refers_to_problem {
            components.schemas.entry(PROBLEM_SCHEMA.to_owned()).or_insert_with(problem_schema);
        }
        if components != Components::default() {
            api.components = Some(components);
        }
    }
}

/// Returns the operation for a method, if the path has one.
fn operation_mut<'a>(path: &'a mut PathItem, method: &Method) -> Option<&'a mut Operation> {
    match method.as_str() {
        "GET" => path.get.as_mut(),
        "PUT" => path.put.as_mut(),
        "POST" => path.post.as_mut(),
        "DELETE" => path.delete.as_mut(),
        "OPTIONS" => path.options.as_mut(),
        "HEAD" => path.head.as_mut(),
        "PATCH" => path.patch.as_mut(),
        "TRACE" => path.trace.as_mut(),
        "QUERY" => path.query.as_mut(),
        other => path.additional_operations.get_mut(other),
    }
}

/// Returns whether an earlier call of `modify` has already added the layer's rejections to an operation.
fn is_documented(operation: &Operation) -> bool {
    operation.responses.responses.values().any(|response| match response {
        RefOr::T(response) => response.description.contains(REJECTIONS_HEADING),
        RefOr::Ref(_) => false,
    })
}

/// Adds the key header to an operation, unless the key is elsewhere, or the operation or its path already has it.
fn add_key_parameter(
    operation: &mut Operation,
    path_parameters: &[RefOr<Parameter>],
    shared: &Shared,
    components: &Components,
) {
    let rules = &shared.rules;
    let parameters = operation.parameters.get_or_insert_default();

    let mut existing = path_parameters.iter().chain(parameters.iter());
    let has_key_header = existing.any(|parameter| is_key_header(parameter, rules, components));
    if rules.is_key_in_header() && !has_key_header {
        parameters.push(RefOr::T(key_parameter(shared)));
    }
}

/// Returns whether a parameter, or the component that it refers to, is one of the layer's key headers.
fn is_key_header(parameter: &RefOr<Parameter>, rules: &Rules, components: &Components) -> bool {
    let Some(parameter) = resolve(parameter, &components.parameters) else { return false };
    parameter.parameter_in == ParameterIn::Header
        && rules.key_headers.iter().any(|name| parameter.name.eq_ignore_ascii_case(name.as_str()))
}

/// Describes the header that carries the key, or the first such header if the layer has several.
///
/// The parameter has no example, because a form would fill it in and send the same key every time.
fn key_parameter(shared: &Shared) -> Parameter {
    let rules = &shared.rules;
    let hours = shared.engine.policy.retention.as_secs() / SECONDS_PER_HOUR;
    let unit = if hours == 1 { "hour" } else { "hours" };
    let retention = if MENTIONED_HOURS.contains(&hours) { format!(" for {hours} {unit}") } else { String::new() };
    let description = format!(
        "Makes the request safe to retry. Send a unique key, such as a UUID, with each new request, and the same key \
         with every retry. The request is executed once, and retries get the first response{retention}."
    );

    ParameterBuilder::new()
        .name(title_case(&rules.key_headers[0]))
        .parameter_in(ParameterIn::Header)
        .required(if rules.require_key { Required::True } else { Required::False })
        .description(Some(description))
        .schema(Some(key_schema(rules.key_syntax)))
        .build()
}

/// Describes the values of the key header that the layer accepts.
fn key_schema(syntax: KeySyntax) -> ObjectBuilder {
    let schema = ObjectBuilder::new().schema_type(Type::String);

    if syntax.quoted_only {
        let key = if syntax.uuid_only { UUID_PATTERN } else { ".+" };
        let length_with_quotes = syntax.max_length + 2;
        schema.max_length(Some(length_with_quotes)).pattern(Some(format!("^\"{key}\"$")))
    } else if syntax.uuid_only {
        let bare_or_quoted = format!("^({UUID_PATTERN}|\"{UUID_PATTERN}\")$");
        schema.max_length(Some(syntax.max_length)).pattern(Some(bare_or_quoted))
    } else {
        schema.max_length(Some(syntax.max_length))
    }
}

/// Adds the header `Idempotent-Replayed` to each of an operation's responses that the layer can replay.
fn add_replay_header(operation: &mut Operation, rules: &Rules, components: &Components) {
    let mut header = Header::new(Object::with_type(Type::String));
    header.description = Some("`true` if this response was replayed and the request was not executed again".to_owned());

    for (status, response) in &mut operation.responses.responses {
        // A component is copied, because operations that the layer does not guard may refer to it too.
        if may_be_replayed(status, rules)
            && let Some(mut copy) = resolve(response, &components.responses).cloned()
        {
            add_header(&mut copy, title_case(&REPLAYED), &header);
            *response = RefOr::T(copy);
        }
    }
}

/// Returns whether a response with this status can be stored and replayed.
fn may_be_replayed(status: &str, rules: &Rules) -> bool {
    // The user's outcome function looks at more than the status, so it may store any response.
    if rules.outcome.is_some() {
        return true;
    }
    // A range such as `2XX`, or `default`, stands for many statuses.
    let Ok(status) = status.parse::<StatusCode>() else { return true };

    let (mut head, ()) = HttpResponse::new(()).into_parts();
    head.status = status;
    Outcome::of(&head) == Outcome::Done && rules.protocol.final_statuses.contains(status)
}

/// Describes each rejection that the layer can send, exactly as clients get it.
fn describe_rejections(shared: &Shared) -> RejectionsByStatus {
    let mut rejections = RejectionsByStatus::new();
    for rejection in Rejection::examples(shared.rules.request_limit) {
        if !can_occur(&rejection, shared) {
            continue;
        }

        let sent = shared.rejection_response(&rejection, RequestInfo::default(), OtherRun::default());
        let described = rejections.entry(sent.status().as_str().to_owned()).or_default();
        if described.description.is_empty() {
            described.description.push_str(REJECTIONS_HEADING);
        }
        described.description.push_str(&format!("\n* {rejection}"));
        describe_headers(described, &sent);
        describe_body(described, &sent, &rejection);
    }
    rejections
}

/// Returns whether a layer with this configuration can send a rejection.
fn can_occur(rejection: &Rejection, shared: &Shared) -> bool {
    let rules = &shared.rules;
    let policy = &shared.engine.policy;
    let is_webhook = rules.protocol.webhook.is_some();

    match rejection {
        Rejection::KeyMissing => rules.require_key,
        Rejection::BadSignature => is_webhook,
        Rejection::NotReplayable { .. } | Rejection::Mismatch => !is_webhook,
        Rejection::UnknownCaller => !is_webhook && rules.scope.is_some(),
        // The retry of an interrupted request gets this, unless the layer runs the handler again.
        Rejection::OutcomeUnknown => !policy.retries.reruns(),
        Rejection::StoreFull => policy.outage == OnOutage::Refuse,
        Rejection::TooManyRuns => policy.max_runs.is_some(),
        Rejection::TimedOut => policy.run_timeout.is_some(),
        // Only the application knows the statuses of its custom rejections.
        Rejection::Custom { .. } => false,
        // This can follow any step or commit, and the options do not show whether a handler uses those.
        Rejection::NotCommitted => true,
        // Even a layer that otherwise proceeds without its store sends this. If the store has reported a running
        // request with the same key and then fails, the duplicate must not run beside it.
        Rejection::StoreUnavailable => true,
        Rejection::KeyMalformed(_)
        | Rejection::BodyTooLarge { .. }
        | Rejection::BodyIncomplete
        | Rejection::InFlight
        | Rejection::StoreRejected
        | Rejection::RecordDamaged => true,
    }
}

/// Adds the headers of `sent`, the layer's response for a rejection, to the description of its status.
fn describe_headers(described: &mut Response, sent: &HttpResponse<Bytes>) {
    for (name, value) in sent.headers() {
        // OpenAPI ignores `Content-Type` among the headers, because the media type is part of the content.
        if name == header::CONTENT_TYPE {
            continue;
        }

        let is_number = value.to_str().is_ok_and(|value| value.parse::<u64>().is_ok());
        let value_type = if is_number { Type::Integer } else { Type::String };
        add_header(described, title_case(name), &Header::new(Object::with_type(value_type)));
    }
}

/// Adds the media type of `sent`, the layer's response for `rejection`, to the description of its status. A JSON body
/// is also added as an example.
fn describe_body(described: &mut Response, sent: &HttpResponse<Bytes>, rejection: &Rejection) {
    if sent.body().is_empty() {
        return;
    }
    let Some(media_type) = sent.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()) else {
        return;
    };

    // The layer knows only the schema of its problem documents.
    let schema = if media_type == PROBLEM_MEDIA_TYPE { Some(Ref::from_schema_name(PROBLEM_SCHEMA)) } else { None };
    let content = described.content.entry(media_type.to_owned()).or_insert_with(|| RefOr::T(Content::new(schema)));

    if let RefOr::T(content) = content
        && let Ok(json) = serde_json::from_slice::<Value>(sent.body())
    {
        let example = ExampleBuilder::new().summary(rejection.title()).value(Some(json)).build();
        content.examples.insert(rejection.name().to_owned(), RefOr::T(example));
    }
}

/// Describes a problem document (RFC 9457).
fn problem_schema() -> RefOr<Schema> {
    let problem = ObjectBuilder::new()
        .schema_type(Type::Object)
        .property("type", Object::with_type(Type::String))
        .property("title", Object::with_type(Type::String))
        .property("status", Object::with_type(Type::Integer))
        .property("detail", Object::with_type(Type::String));
    RefOr::T(problem.into())
}

/// Adds the layer's rejections to the responses that an operation already documents.
fn add_rejections(operation: &mut Operation, rejections: &RejectionsByStatus, rules: &Rules, components: &Components) {
    for (status, rejection) in rejections {
        let response = match operation.responses.responses.get(status) {
            Some(existing) => {
                // A response in another document cannot be changed.
                let Some(existing) = resolve(existing, &components.responses) else { continue };
                merge_with_existing(rejection, existing)
            }
            None => match fallback_response(operation, status, components) {
                Some(fallback) => merge_with_fallback(rejection, fallback, rules),
                None => rejection.clone(),
            },
        };
        operation.responses.responses.insert(status.clone(), RefOr::T(response));
    }
}

/// Returns the application's response for a status, extended by the layer's rejections with that status.
fn merge_with_existing(rejection: &Response, existing: &Response) -> Response {
    let mut merged = existing.clone();
    merged.description = format!("{}\n\n{}", existing.description, rejection.description);

    for (name, header) in &rejection.headers {
        if let RefOr::T(header) = header {
            add_header(&mut merged, name.clone(), header);
        }
    }
    add_missing_content(&mut merged, rejection);
    merged
}

/// Returns the response that applies to a status which an operation does not list: that of its range, or `default`.
fn fallback_response<'a>(operation: &'a Operation, status: &str, components: &'a Components) -> Option<&'a Response> {
    let responses = &operation.responses.responses;
    let range = format!("{}XX", &status[..1]);
    let fallback = responses.get(&range).or_else(|| responses.get("default"))?;
    resolve(fallback, &components.responses)
}

/// Returns the layer's rejections with one status, extended by the content of that status's range or `default`.
///
/// In OpenAPI, an explicit status overrides its range and `default`. Without their content, the new status would hide
/// the application's own errors.
fn merge_with_fallback(rejection: &Response, fallback: &Response, rules: &Rules) -> Response {
    let mut merged = rejection.clone();
    add_missing_content(&mut merged, fallback);

    // Only a body from `rejection_response` follows the application's schema. A preset has a format of its own.
    if rules.rejection_response.is_some() {
        add_missing_schemas(&mut merged, fallback);
    }
    merged
}

/// Copies each media type of `source` that `target` does not have yet.
fn add_missing_content(target: &mut Response, source: &Response) {
    for (media_type, content) in &source.content {
        target.content.entry(media_type.clone()).or_insert_with(|| content.clone());
    }
}

/// Gives each media type of `target` that has no schema the one that `source` has for the same media type.
fn add_missing_schemas(target: &mut Response, source: &Response) {
    for (media_type, content) in &mut target.content {
        if let RefOr::T(content) = content
            && content.schema.is_none()
            && let Some(RefOr::T(source_content)) = source.content.get(media_type)
        {
            content.schema = source_content.schema.clone();
        }
    }
}

/// Adds a header, unless the response already has one with this name, ignoring case.
fn add_header(response: &mut Response, name: String, header: &Header) {
    let has_header = response.headers.keys().any(|existing| existing.eq_ignore_ascii_case(&name));
    if !has_header {
        response.headers.insert(name, RefOr::T(header.clone()));
    }
}

/// Follows references of the form `#/components/KIND/NAME` to the item that they stand for.
///
/// Returns `None` if the references lead to another document, to nothing, or around a loop.
fn resolve<'a, T>(mut item: &'a RefOr<T>, components: &'a BTreeMap<String, RefOr<T>>) -> Option<&'a T> {
    // A chain without a loop visits each component at most once.
    for _ in 0..=components.len() {
        let reference = match item {
            RefOr::T(item) => return Some(item),
            RefOr::Ref(reference) => reference,
        };
        let path = reference.ref_location.strip_prefix("#/components/")?;
        let (_kind, name) = path.split_once('/')?;
        item = components.get(name)?;
    }
    None
}

/// Returns a header name in its usual spelling, such as `Idempotency-Key`.
fn title_case(name: &HeaderName) -> String {
    let mut title = String::new();
    for letter in name.as_str().chars() {
        let starts_word = title.is_empty() || title.ends_with('-');
        title.push(if starts_word { letter.to_ascii_uppercase() } else { letter });
    }
    title
}

#[cfg(all(test, feature = "memory"))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::store::memory::MemoryStore;

    #[test]
    fn what_is_said_by_reference_goes_on_to_hold() {
        let before = json!({
            "openapi": "3.1.0",
            "info": { "title": "Payments", "version": "1" },
            "paths": { "/pay": { "post": {
                "parameters": [{ "$ref": "#/components/parameters/Key" }],
                "responses": {
                    "201": { "$ref": "#/components/responses/Charged" },
                    "409": { "description": "Refused", "content": { "application/problem+json": {
                        "schema": { "$ref": "#/components/schemas/Problem" }, "example": { "type": "about:blank" }
                    } } },
                    "503": { "$ref": "https://shop.example/responses.json#/Busy" },
                },
            } } },
            "components": {
                "parameters": { "Key": { "name": "IDEMPOTENCY-KEY", "in": "header", "required": false } },
                "responses": { "Charged": { "description": "Charged" } },
                "schemas": { "Problem": { "type": "object" } },
            },
        });
        let mut api: OpenApi = serde_json::from_value(before.clone()).unwrap();
        IdempotencyLayer::new(MemoryStore::new()).modify(&mut api);
        let after: Value = serde_json::to_value(api).unwrap();

        let pay = &before["paths"]["/pay"]["post"];
        let paid = &after["paths"]["/pay"]["post"];
        assert_eq!(paid["parameters"], pay["parameters"], "the header is there, in another case");
        assert_eq!(paid["responses"]["201"]["description"], "Charged");
        assert!(paid["responses"]["201"]["headers"]["Idempotent-Replayed"].is_object());
        assert_eq!(after["components"]["responses"], before["components"]["responses"], "others may refer to it");
        assert_eq!(paid["responses"]["503"], pay["responses"]["503"], "what is elsewhere stays there");
        let in_flight = &paid["responses"]["409"];
        assert!(in_flight["description"].as_str().unwrap().starts_with("Refused\n"), "{in_flight}");
        assert_eq!(in_flight["content"], pay["responses"]["409"]["content"], "what is said already stays");
    }
}
