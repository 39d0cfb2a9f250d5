//! A failed call to the store, in a few words, and its remedy.

use std::error::Error;

/// Longest cause, in characters.
const CAUSE_MAX: usize = 300;

/// Words in a cause, and their remedy.
const REMEDIES: [(&[&str], &str); 8] = [
    (&["SlowDown", "429 ", "503 "], "the store throttles, so raise its limits if this lasts"),
    (&["InvalidContentType"], "the store has no TLS, so begin its endpoint with http://"),
    (&["NoSuchKey"], "take the bucket's name out of the endpoint"),
    (&["NoSuchBucket", "ContainerNotFound", "404 "], "create the bucket, or mend bucket.url"),
    (
        &["SignatureDoesNotMatch", "InvalidAccessKeyId", "AuthenticationFailed", "Token", "401 "],
        "check the credentials",
    ),
    (&["AccessDenied", "403 "], "allow its credentials to read, write, list and delete"),
    (&["507 ", "No space left", "QuotaExceeded"], "give the store more room"),
    (
        &["refused", "no answer", "timed out", "lookup", "unreachable"],
        "start the store, or mend the endpoint in bucket.options",
    ),
];

/// The status and code of a store's answer, or else the innermost error. The client's own text has the URL, its
/// retries and the whole body.
pub(crate) fn cause(error: &(dyn Error + 'static)) -> String {
    let text = error.to_string();
    let between = |start, end| Some(text.split_once(start)?.1.split(end).next()?.trim());
    let cause = match (between("status code: ", ':'), between("<Code>", '<')) {
        (Some(status), Some(code)) => format!("{status} ({code})"),
        (Some(status), None) => status.into(),
        (None, _) => {
            let chain = std::iter::successors(Some(error), |it| (*it).source());
            chain.last().unwrap_or(error).to_string()
        }
    };
    cause.chars().filter(|c| !c.is_control()).take(CAUSE_MAX).collect()
}

pub(crate) fn remedy(cause: &str) -> Option<&'static str> {
    let found = REMEDIES.iter().find(|(words, _)| words.iter().any(|it| cause.contains(it)));
    found.map(|(_, remedy)| *remedy)
}
