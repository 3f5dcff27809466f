//! A permission check at the end of each example's extractor also applies if an outer layer has cached the user.

use axum::extract::FromRequestParts;
use http::{Extensions, Request, StatusCode, request::Parts};

/// Defines a `User` with the edited extractor of an example. Each extractor needs a type of its own.
macro_rules! user_of {
    ($example:literal) => {
        #[derive(Clone, Copy)]
        pub(super) struct User(pub(super) Permission);

        impl User {
            fn check_permissions(&self) -> Permission {
                self.0
            }
        }

        include!(concat!(env!("OUT_DIR"), "/", $example, "_extractor.rs"));
    };
}

type Permission = Result<(), StatusCode>;

// The extractors only pass these types on.
type PgPool = ();
type Response = StatusCode;
type AnyError = StatusCode;
type Error = StatusCode;

struct Shop {
    pool: PgPool,
}

async fn authenticate<User>(_: &Parts, _: &PgPool) -> Result<User, StatusCode> {
    Err(StatusCode::UNAUTHORIZED)
}

mod in_axum {
    use super::*;

    user_of!("axum");

    fn authenticate(_: &Parts) -> Result<User, StatusCode> {
        Err(StatusCode::UNAUTHORIZED)
    }
}

mod in_postgres {
    use super::*;

    user_of!("postgres");
}

#[allow(clippy::clone_on_copy, reason = "the example's own user is not `Copy`")]
mod in_production {
    use super::*;

    user_of!("production");
}

mod in_tickets {
    use super::*;

    user_of!("tickets");
}

/// Only `tests/libraries` builds actix-web, so this has stand-ins for its trait and its request.
mod in_actix {
    use std::{
        cell::{Ref, RefCell, RefMut},
        rc::Rc,
    };

    use futures_util::future::{FutureExt, LocalBoxFuture};

    use super::*;

    user_of!("actix");

    trait FromRequest {
        type Error;
        type Future;

        fn from_request(request: &HttpRequest, payload: &mut Payload) -> Self::Future;
    }

    struct Payload;

    #[derive(Clone, Default)]
    struct HttpRequest(Rc<RefCell<Extensions>>);

    impl HttpRequest {
        fn extensions(&self) -> Ref<'_, Extensions> {
            self.0.borrow()
        }

        fn extensions_mut(&self) -> RefMut<'_, Extensions> {
            self.0.borrow_mut()
        }
    }

    async fn authenticate(_: &HttpRequest) -> Result<User, Error> {
        Err(StatusCode::UNAUTHORIZED)
    }

    pub(super) async fn extract(cached: User) -> Permission {
        let request = HttpRequest::default();
        request.extensions_mut().insert(cached);
        User::from_request(&request, &mut Payload).await.map(drop)
    }
}

async fn extract<User, State>(cached: User, state: &State) -> Permission
where
    User: FromRequestParts<State, Rejection = StatusCode> + Clone + Send + Sync + 'static,
{
    let (mut head, ()) = Request::builder().extension(cached).body(()).unwrap().into_parts();
    User::from_request_parts(&mut head, state).await.map(drop)
}

#[tokio::test]
async fn a_permission_check_in_each_examples_extractor_applies_to_a_cached_user() {
    for permission in [Ok(()), Err(StatusCode::FORBIDDEN)] {
        assert_eq!(in_actix::extract(in_actix::User(permission)).await, permission);
        assert_eq!(extract(in_axum::User(permission), &()).await, permission);
        assert_eq!(extract(in_postgres::User(permission), &Shop { pool: () }).await, permission);
        assert_eq!(extract(in_production::User(permission), &()).await, permission);
        assert_eq!(extract(in_tickets::User(permission), &()).await, permission);
    }
}
