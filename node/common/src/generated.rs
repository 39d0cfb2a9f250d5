//! Pages of the manual that tests write from the code.

use std::path::Path;

/// Compares a file in `docs/reference` with what it should be, or writes it if `DYNAMO_WRITE_DOCS` is set.
///
/// # Errors
/// It is stale, or cannot be written.
pub fn check(name: &str, text: &str) -> Result<(), String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name);
    match std::fs::read_to_string(&path) {
        Ok(old) if old == text => Ok(()),
        _ if std::env::var_os("DYNAMO_WRITE_DOCS").is_some() => {
            std::fs::write(path, text).map_err(|error| error.to_string())
        }
        _ => Err(format!("docs/reference/{name} is stale; run this test with DYNAMO_WRITE_DOCS=1")),
    }
}

/// A text for a cell of a Markdown table.
pub fn cell(text: &str) -> String {
    text.replace('\n', " ").replace('|', "\\|")
}
