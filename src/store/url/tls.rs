//! Chooses one TLS mode from the parameters of a database URL, whichever driver that URL was written for.
//!
//! libpq (PostgreSQL's C driver), JDBC, Prisma, and the drivers of Go, Node.js and Python each ask for TLS in their own
//! words. sqlx ignores most of those, so it could connect in plain text although the URL asks for TLS.
//!
//! The first half of this file translates one parameter into a [`Demand`]. In the second half, [`Demands`] collects the
//! demands of a URL, and chooses the mode. A parameter can *state* a mode, as `sslmode=require` does, or only *imply*
//! one, as the path of a certificate does. The strictest of them wins, except that a URL whose stated modes all permit
//! plain text gets what it states:
//!
//! | parameters | mode | why |
//! | --- | --- | --- |
//! | `sslmode=disable&requireSSL=true` | `Required` | the strictest stated mode wins |
//! | `sslrootcert=ca.pem` | `VerifyCa` | a CA implies that it is used |
//! | `sslmode=disable&sslrootcert=ca.pem` | `Off` | an implied mode does not override a stated `Off` |
//! | `ssl=true` | `Required`, with a warning | drivers differ in whether this verifies the server |
//! | `ssl=true` after `jdbc:postgresql:` | `VerifyFull` | that driver is known to verify |
//!
//! The caller passes names and values in lower case and without punctuation, so `verifyfull` stands for `verify-full`.

// The warnings about the mode that was chosen.
const ANY_CA: &str = "the URL asks to verify the server's CA but not its host name. sqlx also trusts every public CA, so \
    any certificate for any host passes. Set `sslmode=verify-full`";

const UNUSED_CA: &str =
    "a CA is configured, but in this TLS mode sqlx does not verify the server. Set `sslmode=verify-full`";

const UNCLEAR_SWITCH: &str = "the URL turns TLS on without a mode, so the store does not verify the server, although the \
    drivers of Java and Node.js would. Set `sslmode=verify-full`, or `sslmode=require` if you want no verification";

// The warnings about one parameter. Each follows the words "the URL's parameter" and that parameter's name.
const UNREADABLE_SETTINGS: &str =
    "has settings that sqlx cannot read, so the server's certificate is verified; name its CA with `ssl-ca`";

const REPLACED_BY_TLS: &str =
    "is not supported by sqlx, so TLS is required instead; add `sslmode=verify-full` to verify the server";

const USUAL_NEGOTIATION: &str = "is not supported by sqlx, so TLS is required and negotiated in the usual way";

/// What an unknown value of `ssl`, `useSSL` or `tls` counts as. Only the strictest mode is sure to protect as much as
/// that value asks for.
const UNREADABLE_VALUE: Demand = Demand::Substitute { mode: Tls::VerifyFull, problem: UNREADABLE_SETTINGS };

/// The TLS modes, from the weakest to the strictest.
///
/// The order of the variants matters, because a mode is chosen with `max` and `min`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tls {
    /// Plain text.
    Off,
    /// TLS if the server supports it, and otherwise plain text.
    Preferred,
    /// TLS with any certificate.
    Required,
    /// TLS with a certificate from a trusted CA.
    VerifyCa,
    /// TLS with a certificate from a trusted CA that is valid for the host name.
    VerifyFull,
}

/// What one parameter asks for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Demand {
    /// `sslmode` names this mode. It also overrides what a [`Switch`](Self::Switch) means to its driver.
    SslMode(Tls),
    /// Another parameter asks for this mode.
    Mode(Tls),
    /// The parameter asks for something that sqlx does not support, and `mode` replaces that.
    Substitute { mode: Tls, problem: &'static str },
    /// The parameter only turns TLS on, like `ssl=true`. Whether that verifies the server depends on the driver.
    Switch,
    /// The parameter turns off the verification of the server's certificate.
    TrustAnyCertificate,
    /// The parameter turns off the verification of the host name in the server's certificate.
    TrustAnyHostName,
    /// The parameter is about TLS, but its value asks for nothing, like `requireSSL=false`.
    Nothing,
}

/// The error for an unknown value of `sslmode`.
pub(super) struct UnknownSslMode;

impl Demand {
    /// Interprets a parameter. Returns `None` if the parameter does not choose a TLS mode.
    pub(super) fn parse(name: &str, value: &str) -> Result<Option<Self>, UnknownSslMode> {
        let demand = match name {
            "sslmode" => Self::SslMode(parse_sslmode(value)?),
            "ssl" => parse_ssl(value),
            "usessl" => parse_use_ssl(value),
            "tls" => parse_tls(value),

            "sslaccept" if value == "strict" => Self::Mode(Tls::VerifyFull),
            "sslaccept" => Self::Mode(Tls::Required),
            "sslrootcert" if value == "system" => Self::Mode(Tls::VerifyFull),

            "requiressl" | "requiretls" => Self::Mode(Tls::Required).unless_optional(value),
            "verifyservercertificate" | "sslverifycert" => Self::Mode(Tls::VerifyCa).unless_optional(value),
            "sslverifyidentity" | "sslverifyservercert" => Self::Mode(Tls::VerifyFull).unless_optional(value),

            "trustservercertificate" | "disablesslhostnameverification" if is_off(value) => Self::Nothing,
            "trustservercertificate" => Self::TrustAnyCertificate,
            "disablesslhostnameverification" => Self::TrustAnyHostName,
            "sslfactory" if value == "orgpostgresqlsslnonvalidatingfactory" => Self::TrustAnyCertificate,

            "channelbinding" | "gssencmode" => {
                Self::Substitute { mode: Tls::Required, problem: REPLACED_BY_TLS }.unless_optional(value)
            }
            "sslnegotiation" if value == "direct" => {
                Self::Substitute { mode: Tls::Required, problem: USUAL_NEGOTIATION }
            }
            "sslnegotiation" => Self::Nothing,

            _ => return Ok(None),
        };
        Ok(Some(demand))
    }

    /// Returns the text of a warning, if sqlx cannot do exactly what the parameter asks for.
    pub(super) fn problem(self) -> Option<&'static str> {
        match self {
            Self::Substitute { problem, .. } => Some(problem),
            _ => None,
        }
    }

    /// Returns [`Nothing`](Self::Nothing) instead of this demand if the value turns the parameter off or makes it
    /// optional, as in `requireSSL=false` or `channel_binding=prefer`.
    fn unless_optional(self, value: &str) -> Self {
        if optional_mode(value).is_some() { Self::Nothing } else { self }
    }
}

fn parse_sslmode(value: &str) -> Result<Tls, UnknownSslMode> {
    if let Some(mode) = optional_mode(value) {
        return Ok(mode);
    }
    if is_unverified(value) {
        return Ok(Tls::Required);
    }
    match value {
        "verifyca" => Ok(Tls::VerifyCa),
        "verifyfull" | "verifyidentity" | "1" | "true" => Ok(Tls::VerifyFull),
        _ => Err(UnknownSslMode),
    }
}

/// Interprets `ssl`, whose value can be a boolean, a mode, or a JSON object such as `{"rejectUnauthorized":true}`.
fn parse_ssl(value: &str) -> Demand {
    if let Some(mode) = optional_mode(value) {
        return Demand::Mode(mode);
    }
    if is_on(value) {
        return Demand::Switch;
    }
    // Without its punctuation, the JSON object `{"rejectUnauthorized":false}` reads `rejectunauthorizedfalse`.
    if is_unverified(value) || value.contains("rejectunauthorizedfalse") {
        return Demand::Mode(Tls::Required);
    }
    match value {
        "verifyca" => Demand::Mode(Tls::VerifyCa),
        "verifyfull" | "verifyidentity" | "rejectunauthorizedtrue" => Demand::Mode(Tls::VerifyFull),
        _ => UNREADABLE_VALUE,
    }
}

/// Interprets JDBC's `useSSL`.
fn parse_use_ssl(value: &str) -> Demand {
    if let Some(mode) = optional_mode(value) {
        return Demand::Mode(mode);
    }
    if is_on(value) { Demand::Switch } else { UNREADABLE_VALUE }
}

/// Interprets `tls`. Unlike `ssl=true`, `tls=true` always verifies the server.
fn parse_tls(value: &str) -> Demand {
    if let Some(mode) = optional_mode(value) {
        return Demand::Mode(mode);
    }
    if is_unverified(value) {
        return Demand::Mode(Tls::Required);
    }
    match value {
        "" | "1" | "true" => Demand::Mode(Tls::VerifyFull),
        _ => UNREADABLE_VALUE,
    }
}

/// Returns the mode for a value that permits plain text, or `None` for any other value.
fn optional_mode(value: &str) -> Option<Tls> {
    if is_off(value) || value == "allow" {
        return Some(Tls::Off);
    }
    matches!(value, "prefer" | "preferred").then_some(Tls::Preferred)
}

/// Returns whether a value asks for TLS without a verification of the server.
fn is_unverified(value: &str) -> bool {
    matches!(value, "require" | "required" | "noverify" | "skipverify" | "trust")
}

/// Returns whether a value means `true`, as a parameter without a value does too.
fn is_on(value: &str) -> bool {
    matches!(value, "" | "1" | "true" | "yes" | "on")
}

fn is_off(value: &str) -> bool {
    matches!(value, "0" | "false" | "no" | "off" | "disable" | "disabled" | "none")
}

/// What all parameters of one URL ask for.
///
/// `None` compares as less than any `Some`, so `max` of two optional modes is the stricter of those that are present.
#[derive(Debug, Default)]
pub(super) struct Demands {
    /// The strictest mode that a parameter has asked for.
    stated: Option<Tls>,
    /// The strictest mode that other parameters, such as a certificate, imply. It does not override a stated mode that
    /// permits plain text.
    implied: Option<Tls>,
    /// What a [`Demand::Switch`] means to the driver that the URL was written for, if that is known.
    switch_meaning: Option<Tls>,
    /// Whether the URL has a [`Demand::Switch`], such as `ssl=true`.
    has_switch: bool,
    /// Whether the URL has `sslmode`, in which case `switch_meaning` does not apply.
    has_sslmode: bool,
    /// Whether the certificate of a CA is configured.
    has_ca: bool,
}

impl Demands {
    /// Starts without any demand. `jdbc_scheme` is the scheme of a JDBC URL, which identifies the URL's driver.
    pub(super) fn new(jdbc_scheme: Option<&str>) -> Self {
        // The JDBC drivers of PostgreSQL and MariaDB verify the server by default, but MySQL's does not.
        let switch_meaning = match jdbc_scheme {
            Some("mysql") => Some(Tls::Required),
            Some(_) => Some(Tls::VerifyFull),
            None => None,
        };
        Self { switch_meaning, ..Self::default() }
    }

    pub(super) fn add(&mut self, demand: Demand) {
        match demand {
            Demand::SslMode(mode) => {
                self.has_sslmode = true;
                self.raise_stated(mode);
            }
            Demand::Mode(mode) | Demand::Substitute { mode, .. } => self.raise_stated(mode),
            Demand::Switch => {
                self.has_switch = true;
                self.raise_stated(Tls::Required);
            }
            // A parameter that relaxes the verification makes sense only with TLS, and so implies it.
            Demand::TrustAnyCertificate => {
                self.switch_meaning = Some(Tls::Required);
                self.raise_implied(Tls::Required);
            }
            Demand::TrustAnyHostName => {
                self.switch_meaning = self.switch_meaning.map(|mode| mode.min(Tls::VerifyCa));
                self.raise_implied(Tls::Required);
            }
            Demand::Nothing => {}
        }
    }

    /// Records that a parameter makes sense only with at least this mode.
    pub(super) fn raise_implied(&mut self, mode: Tls) {
        self.implied = self.implied.max(Some(mode));
    }

    /// Records that the certificate of a CA is configured.
    pub(super) fn mark_ca_configured(&mut self) {
        self.has_ca = true;
    }

    /// Returns the mode to use. `default` is the mode that sqlx would use, which the environment variable `PGSSLMODE`
    /// may have changed.
    pub(super) fn mode(&self, default: Tls) -> Tls {
        let mut stated = self.stated;
        if self.has_switch_without_sslmode() {
            stated = stated.max(self.switch_meaning);
        }

        // A URL that explicitly permits plain text overrides both the default and what its other parameters imply.
        if let Some(optional @ (Tls::Off | Tls::Preferred)) = stated {
            return optional;
        }
        match stated.max(self.implied) {
            Some(demanded) => demanded.max(default),
            None => default,
        }
    }

    /// Returns a warning if `mode` protects less in sqlx than in the driver that the URL was written for.
    pub(super) fn warning(&self, mode: Tls) -> Option<&'static str> {
        let is_switch_unclear = self.has_switch_without_sslmode() && self.switch_meaning.is_none();
        match mode {
            Tls::VerifyCa => Some(ANY_CA),
            Tls::Preferred | Tls::Required if self.has_ca => Some(UNUSED_CA),
            Tls::Required if is_switch_unclear => Some(UNCLEAR_SWITCH),
            _ => None,
        }
    }

    /// Records that a parameter asks for this mode.
    fn raise_stated(&mut self, mode: Tls) {
        self.stated = self.stated.max(Some(mode));
    }

    fn has_switch_without_sslmode(&self) -> bool {
        self.has_switch && !self.has_sslmode
    }
}
