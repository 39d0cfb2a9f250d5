//! The checks of `dynamo-node doctor`. Each is fine or names its remedy.

pub(crate) mod machine;
pub(crate) mod peers;

use crate::admin::types::{Check, Diagnosis};

impl Check {
    pub(crate) fn fine(name: impl Into<String>, found: impl Into<String>) -> Self {
        Self { name: name.into(), ok: true, found: found.into(), remedy: None }
    }

    /// The same, but not fine if it is `wrong`.
    pub(crate) fn unless(self, wrong: bool, remedy: impl Into<String>) -> Self {
        if wrong && self.ok {
            Self { ok: false, remedy: Some(remedy.into()), ..self }
        } else {
            self
        }
    }

    /// From a warning, whose remedy follows its last semicolon.
    pub(crate) fn warning(name: impl Into<String>, warning: &str) -> Self {
        let (found, remedy) = warning.rsplit_once("; ").unwrap_or(("a warning", warning));
        Self::fine(name, found).unless(true, remedy)
    }
}

impl FromIterator<Check> for Diagnosis {
    fn from_iter<I: IntoIterator<Item = Check>>(checks: I) -> Self {
        let mut checks = Vec::from_iter(checks);
        for check in checks.iter_mut().filter(|it| it.found.contains("Too many open files")) {
            check.remedy = Some("raise the limit on open files, and run this again".into());
            check.ok = false;
        }
        Self { ok: checks.iter().all(|check| check.ok), checks }
    }
}
