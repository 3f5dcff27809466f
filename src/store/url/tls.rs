//! Interprets the TLS parameters of libpq, JDBC, Prisma, and Go, Node.js and Python drivers.

/// The TLS modes, from the weakest to the strictest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tls {
    Off,
    Preferred,
    Required,
    VerifyCa,
    VerifyFull,
}

/// The TLS parameters of one URL. If they contradict each other, the strictest wins.
#[derive(Debug, Default)]
pub(super) struct Demands {
    stated: Option<Tls>,
    /// The mode that other parameters, such as a certificate, imply if the URL states no mode.
    pub(super) implied: Option<Tls>,
    pub(super) has_ca: bool,
    /// What `ssl=true` means to the driver that the URL was written for, if the URL identifies that driver.
    switch: Option<Tls>,
    has_switch: bool,
    has_mode: bool,
}

const ANY_CA: &str = "the URL asks to verify the server's CA but not its host name. sqlx also trusts every public CA, so \
    any certificate for any host passes. Set `sslmode=verify-full`";

const UNUSED_CA: &str =
    "a CA is configured, but in this TLS mode sqlx does not verify the server. Set `sslmode=verify-full`";

const UNCLEAR_SWITCH: &str = "the URL turns TLS on without a mode, so the store does not verify the server, although the \
    drivers of Java and Node.js would. Set `sslmode=verify-full`, or `sslmode=require` if you want no verification";

impl Demands {
    /// Takes the scheme of a JDBC URL. The JDBC drivers of PostgreSQL and MariaDB verify the server by default, but
    /// MySQL's does not.
    pub(super) fn new(jdbc: Option<&str>) -> Self {
        let switch = jdbc.map(|scheme| if scheme == "mysql" { Tls::Required } else { Tls::VerifyFull });
        Self { switch, ..Self::default() }
    }

    /// Adds a parameter, given in lower case and without punctuation. Returns `None` if the parameter does not affect
    /// the TLS mode. Otherwise returns a warning about what sqlx does not support, which is empty if there is nothing
    /// to report.
    pub(super) fn add(&mut self, name: &str, value: &str) -> Result<Option<&'static str>, &'static str> {
        let is_off = matches!(value, "0" | "false" | "no" | "off" | "disable" | "disabled" | "none");
        let is_optional = is_off || matches!(value, "allow" | "prefer" | "preferred");
        let unless_optional = |level| (!is_optional).then_some(level);
        let is_on = matches!(value, "" | "1" | "true" | "yes" | "on");
        self.has_switch |= is_on && matches!(name, "ssl" | "usessl");
        self.has_mode |= name == "sslmode";
        let (level, lack) = match (name, value) {
            ("trustservercertificate", _) | ("sslfactory", "orgpostgresqlsslnonvalidatingfactory") => {
                if !is_off {
                    self.switch = Some(Tls::Required);
                    self.implied = self.implied.max(Some(Tls::Required));
                }
                (None, "")
            }
            ("disablesslhostnameverification", _) => {
                if !is_off {
                    self.switch = self.switch.map(|level| level.min(Tls::VerifyCa));
                    self.implied = self.implied.max(Some(Tls::Required));
                }
                (None, "")
            }
            ("sslmode" | "ssl" | "usessl" | "tls", _) if is_off || value == "allow" => (Some(Tls::Off), ""),
            ("sslmode" | "ssl" | "usessl" | "tls", _) if is_optional => (Some(Tls::Preferred), ""),
            ("sslmode" | "ssl" | "tls", "require" | "required" | "noverify" | "skipverify" | "trust") => {
                (Some(Tls::Required), "")
            }
            ("sslmode" | "ssl", "verifyca") => (Some(Tls::VerifyCa), ""),
            ("sslmode" | "ssl", "verifyfull" | "verifyidentity")
            | ("sslmode", "1" | "true")
            | ("sslaccept", "strict")
            | ("sslrootcert", "system") => (Some(Tls::VerifyFull), ""),
            ("sslmode", _) => return Err("its sslmode is unknown"),
            ("ssl" | "usessl", _) if is_on => (Some(Tls::Required), ""),
            ("sslaccept", _) => (Some(Tls::Required), ""),
            ("ssl", _) if value.contains("rejectunauthorizedfalse") => (Some(Tls::Required), ""),
            ("ssl", "rejectunauthorizedtrue") | ("tls", "" | "1" | "true") => (Some(Tls::VerifyFull), ""),
            ("ssl" | "usessl" | "tls", _) => (
                Some(Tls::VerifyFull),
                "has settings that sqlx cannot read, so the server's certificate is verified; name its CA with `ssl-ca`",
            ),
            ("requiressl" | "requiretls", _) => (unless_optional(Tls::Required), ""),
            ("verifyservercertificate" | "sslverifycert", _) => (unless_optional(Tls::VerifyCa), ""),
            ("sslverifyidentity" | "sslverifyservercert", _) => (unless_optional(Tls::VerifyFull), ""),
            ("channelbinding" | "gssencmode", _) => (
                unless_optional(Tls::Required),
                "is not supported by sqlx, so TLS is required instead; add `sslmode=verify-full` to verify the server",
            ),
            ("sslnegotiation", _) => (
                (value == "direct").then_some(Tls::Required),
                "is not supported by sqlx, so TLS is required and negotiated in the usual way",
            ),
            _ => return Ok(None),
        };
        self.stated = self.stated.max(level);
        Ok(Some(if level.is_some() { lack } else { "" }))
    }

    /// Returns the mode to use. `default` is the driver's mode, which `PGSSLMODE` may have raised.
    pub(super) fn level(&self, default: Tls) -> Tls {
        match self.stated.max(self.switch.filter(|_| self.has_switch && !self.has_mode)) {
            Some(optional @ (Tls::Off | Tls::Preferred)) => optional,
            stated => stated.max(self.implied).map_or(default, |level| level.max(default)),
        }
    }

    /// Returns a warning if this mode protects less in sqlx than in the driver that the URL was written for.
    pub(super) fn shortfall(&self, level: Tls) -> Option<&'static str> {
        match level {
            Tls::VerifyCa => Some(ANY_CA),
            Tls::Preferred | Tls::Required if self.has_ca => Some(UNUSED_CA),
            Tls::Required if self.has_switch && !self.has_mode && self.switch.is_none() => Some(UNCLEAR_SWITCH),
            _ => None,
        }
    }
}
