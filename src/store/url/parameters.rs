//! Sorts the query parameters of a database URL into those that sqlx gets, and those that the store handles itself.
//!
//! A URL may have been written for any driver, such as JDBC or Prisma, and each has its own names for the same
//! settings. sqlx would ignore the names that it does not know, even those that ask for TLS, and would log their
//! values. So [`Parameters::read`] decides what happens to each parameter. The first row that fits applies:
//!
//! | parameter | example | what happens |
//! | --- | --- | --- |
//! | chooses a TLS mode | `useSSL=true` | becomes a [`Demand`], from all of which `tls.rs` picks one mode |
//! | names a certificate or key | `sslrootcert=ca.pem` | is passed on under sqlx's name, and implies TLS |
//! | is known to sqlx | `application_name=shop` | is passed on unchanged |
//! | is a user or password | `user=me` on MySQL | becomes a [`Credential`], unless the URL has one before its host |
//! | any other | `connectTimeout=5` | is dropped, usually with a warning |
//!
//! Most names are compared in *normalized* form, which has only lower-case letters and digits. So `sslca` in this file
//! matches `ssl-ca`, `ssl_ca` and `sslCa`. *libpq* is PostgreSQL's C driver, whose environment variables sqlx reads
//! too.

use std::env;

use percent_encoding::percent_decode_str;

use super::tls::{Demand, Demands, Tls};

// The warnings about one parameter. Each follows the words "the URL's parameter" and that parameter's name.
const UNSUPPORTED: &str = "is not supported by sqlx, and is ignored";

const SCHEMA_IGNORED: &str = "is ignored; choose the schema with the store's setter `schema`";

/// What the rest of a URL says about the meaning of its parameters.
pub(super) struct Context<'a> {
    /// Whether the database is PostgreSQL, for which sqlx also reads libpq's environment variables.
    pub(super) is_postgres: bool,
    /// The scheme after `jdbc:`, if the URL has that prefix.
    pub(super) jdbc_scheme: Option<&'a str>,
    /// Whether the URL has a user or a password before its host.
    pub(super) has_credentials: bool,
    /// The parameters that sqlx understands for this database, except those for TLS.
    pub(super) known_to_sqlx: &'a [&'a str],
}

/// The parameters of one URL, sorted by what happens to them.
pub(super) struct Parameters {
    /// The `name=value` pairs that are passed on to sqlx.
    pub(super) for_sqlx: Vec<String>,
    /// The user and the password, if they are parameters that sqlx would not read.
    pub(super) credentials: Vec<Credential>,
    pub(super) tls: Demands,
    /// Warnings about parameters that are not applied as written. They contain no values from the URL.
    pub(super) warnings: Vec<String>,
    /// Whether there is a private key for a client certificate. With a key, `sslcert` names the client's certificate,
    /// as in libpq. Without one, it names the CA's certificate, as in Prisma.
    has_client_key: bool,
}

/// A user or a password from the query.
pub(super) struct Credential {
    /// Either `user` or `password`.
    pub(super) name: String,
    pub(super) value: String,
}

/// Why a query cannot be read.
pub(super) enum InvalidQuery {
    /// A TLS parameter follows a `?` or a `;`, so it would be ignored as part of another parameter's value.
    WrongSeparator,
    UnknownSslMode,
}

/// One parameter of a query.
struct Parameter<'a> {
    /// The name as the URL spells it.
    name: &'a str,
    normalized_name: String,
    /// The value as the URL spells it, still percent-encoded.
    value: &'a str,
}

impl Parameters {
    /// Reads the part of a URL after its `?`.
    pub(super) fn read(query: &str, context: &Context<'_>) -> Result<Self, InvalidQuery> {
        let parameters: Vec<_> = query.split('&').filter(|pair| !pair.is_empty()).map(Parameter::parse).collect();

        let has_key_parameter = parameters.iter().any(|parameter| parameter.normalized_name == "sslkey");
        let mut sorted = Self {
            for_sqlx: Vec::new(),
            credentials: Vec::new(),
            tls: Demands::new(context.jdbc_scheme),
            warnings: Vec::new(),
            has_client_key: has_key_parameter || context.has_libpq_variable("PGSSLKEY"),
        };
        if context.has_libpq_variable("PGSSLROOTCERT") {
            sorted.tls.mark_ca_configured();
        }

        let mut follows_password = false;
        for parameter in &parameters {
            if parameter.hides_tls_parameter() {
                return Err(InvalidQuery::WrongSeparator);
            }

            if let Some(problem) = sorted.add(parameter, context)? {
                // What follows the password may be the rest of a password with an unescaped `&`, so it is not shown.
                let name = parameter.name;
                let label = if follows_password { "after the password".to_owned() } else { format!("`{name}`") };
                sorted.warnings.push(format!("the URL's parameter {label} {problem}"));
            }
            follows_password |= parameter.is_password();
        }
        Ok(sorted)
    }

    /// Sorts one parameter. If the parameter is not applied as written, returns the text of a warning about it.
    fn add(&mut self, parameter: &Parameter<'_>, context: &Context<'_>) -> Result<Option<&'static str>, InvalidQuery> {
        let demand = Demand::parse(&parameter.normalized_name, &normalize(parameter.value));
        if let Some(demand) = demand.map_err(|_| InvalidQuery::UnknownSslMode)? {
            self.tls.add(demand);
            return Ok(demand.problem());
        }

        if self.is_client_certificate(parameter) {
            self.tls.raise_implied(Tls::Required);
            self.for_sqlx.push(format!("{}={}", parameter.normalized_name, parameter.value));
        } else if parameter.is_ca_certificate() {
            self.tls.mark_ca_configured();
            self.tls.raise_implied(Tls::VerifyCa);
            self.for_sqlx.push(format!("ssl-ca={}", parameter.value));
        } else if context.is_known_to_sqlx(parameter) {
            self.for_sqlx.push(format!("{}={}", parameter.name, parameter.value));
        } else {
            return Ok(self.add_unknown_to_sqlx(parameter, context));
        }
        Ok(None)
    }

    /// Handles a parameter that is not passed on to sqlx. Returns the text of a warning about it, if it needs one.
    fn add_unknown_to_sqlx(&mut self, parameter: &Parameter<'_>, context: &Context<'_>) -> Option<&'static str> {
        match parameter.normalized_name.as_str() {
            name @ ("user" | "password") if !context.has_credentials => {
                self.credentials.push(Credential { name: name.to_owned(), value: decode(parameter.value) });
                None
            }
            // These announce a proxy such as PgBouncer. The store detects that by itself, so no warning is needed.
            "pgbouncer" | "supa" => None,
            // A service with this parameter has so far kept its idempotency keys in the default schema. Applying it
            // would switch to a table without those keys, and retries would run again.
            "schema" | "currentschema" => Some(SCHEMA_IGNORED),
            name => {
                // Whatever a TLS setting means exactly, its author does not expect plain text.
                if mentions_tls(name) || name.contains("certificate") {
                    self.tls.raise_implied(Tls::Required);
                }
                Some(UNSUPPORTED)
            }
        }
    }

    /// Returns whether a parameter names the client's certificate or its key.
    fn is_client_certificate(&self, parameter: &Parameter<'_>) -> bool {
        self.has_client_key && matches!(parameter.normalized_name.as_str(), "sslcert" | "sslkey")
    }
}

impl Context<'_> {
    /// Returns whether an environment variable of libpq is set, and applies to this database.
    fn has_libpq_variable(&self, name: &str) -> bool {
        self.is_postgres && env::var_os(name).is_some()
    }

    /// Returns whether sqlx understands a parameter. Unlike this module, sqlx needs the exact name.
    fn is_known_to_sqlx(&self, parameter: &Parameter<'_>) -> bool {
        let name = decode(parameter.name);
        let is_server_option = self.is_postgres && name.starts_with("options[");
        is_server_option || self.known_to_sqlx.contains(&name.as_str())
    }
}

impl<'a> Parameter<'a> {
    /// Splits `name=value`. A name without `=` has an empty value.
    fn parse(pair: &'a str) -> Self {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        Self { name, normalized_name: normalize(name), value }
    }

    fn is_password(&self) -> bool {
        self.normalized_name.contains("password") || self.normalized_name == "pwd"
    }

    /// Returns whether the value ends in a TLS parameter with a wrong separator, as in `charset=utf8;ssl=true`.
    fn hides_tls_parameter(&self) -> bool {
        // A password may contain any text.
        if self.is_password() {
            return false;
        }
        let Some((_, after_separator)) = self.value.split_once(['?', ';']) else { return false };
        mentions_tls(&normalize(after_separator))
    }

    /// Returns whether the parameter names the file of a CA's certificate.
    ///
    /// Prisma uses `sslcert` for that file, so the caller has to rule out a client certificate first.
    fn is_ca_certificate(&self) -> bool {
        let has_ca_name =
            matches!(self.normalized_name.as_str(), "sslrootcert" | "sslca" | "sslcert" | "serversslcert");
        // A value like `classpath:ca.pem` names a resource of a Java program, and not a file that sqlx could open.
        let is_java_resource = self.value.starts_with("classpath");
        has_ca_name && !is_java_resource
    }
}

fn mentions_tls(normalized_text: &str) -> bool {
    normalized_text.contains("ssl") || normalized_text.contains("tls")
}

/// Returns the letters and digits of a name or value in lower case, so that `ssl-mode` and `sslMode` are the same.
pub(super) fn normalize(text: &str) -> String {
    decode(text).chars().filter(char::is_ascii_alphanumeric).map(|character| character.to_ascii_lowercase()).collect()
}

/// Decodes a name or value of a query, in which `+` stands for a space.
pub(super) fn decode(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}
