//! What the parameters of libpq, JDBC, Prisma and the drivers of Go, Node.js and Python say about TLS.

/// How much a connection requires, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tls {
    Off,
    Preferred,
    Required,
    VerifyCa,
    VerifyFull,
}

/// The parameters of one URL. If they contradict each other, the strictest counts.
#[derive(Debug, Default)]
pub(super) struct Demands {
    stated: Option<Tls>,
    /// What details such as a certificate mean if nothing is stated.
    pub(super) implied: Option<Tls>,
}

impl Demands {
    /// Takes a parameter in lower case and without punctuation. Returns `None` if it says nothing about the mode, and
    /// otherwise what sqlx cannot do about it, which may be empty.
    pub(super) fn add(&mut self, name: &str, value: &str) -> Result<Option<&'static str>, &'static str> {
        let is_off = matches!(value, "0" | "false" | "no" | "off" | "disable" | "disabled" | "none");
        let is_optional = is_off || matches!(value, "allow" | "prefer" | "preferred");
        let unless_optional = |level| (!is_optional).then_some(level);
        let (level, lack) = match (name, value) {
            ("sslmode" | "ssl" | "usessl" | "tls", _) if is_off || value == "allow" => (Some(Tls::Off), ""),
            ("sslmode" | "ssl" | "usessl" | "tls", _) if is_optional => (Some(Tls::Preferred), ""),
            ("sslmode" | "ssl" | "tls", "require" | "required" | "noverify" | "skipverify" | "trust") => {
                (Some(Tls::Required), "")
            }
            ("sslmode" | "ssl", "verifyca") => (Some(Tls::VerifyCa), ""),
            ("sslmode" | "ssl", "verifyfull" | "verifyidentity")
            | ("sslaccept", "strict")
            | ("sslrootcert", "system") => (Some(Tls::VerifyFull), ""),
            ("sslmode", _) => return Err("its sslmode is unknown"),
            ("ssl" | "usessl", "" | "1" | "true" | "yes" | "on") | ("sslaccept", _) => (Some(Tls::Required), ""),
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
                "is not supported by sqlx, so TLS is required in its place; add `sslmode=verify-full` to verify the server",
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

    /// Returns the mode, given that of the driver, which `PGSSLMODE` may have raised.
    pub(super) fn level(&self, default: Tls) -> Tls {
        match self.stated {
            Some(optional @ (Tls::Off | Tls::Preferred)) => optional,
            stated => stated.max(self.implied).map_or(default, |level| level.max(default)),
        }
    }
}
