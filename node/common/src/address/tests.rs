use super::*;

/// F6
#[test]
fn listeners_take_every_usual_form() {
    for text in [
        "8000",
        ":8000",
        " 127.0.0.1:8000\r\n",
        "\"127.0.0.1:8000\"",
        "LocalHost:8000",
        "http://localhost:8000/v1",
        "tcp://:8000",
    ] {
        assert_eq!(socket(text).unwrap().to_string(), "127.0.0.1:8000", "{text}");
    }
    for text in ["0.0.0.0:0", "127.0.0.1:80", "[::]:1", "[fe80::1%2]:7600", "[::ffff:1.2.3.4]:5"] {
        assert_eq!(socket(text), Ok(text.parse().unwrap()));
    }
}

#[test]
fn errors_name_the_cause_and_the_form() {
    for (text, cause) in [
        ("", "host is missing"),
        ("0.0.0.0", "port is missing"),
        ("::1:8000", "port is missing"),
        ("80000", "invalid port"),
        ("localhost:http", "invalid port"),
        ("10.0.1:7600", "not an IP address"),
        ("*:8000", "0.0.0.0"),
        ("https://localhost:8000", "http.tls_cert"),
    ] {
        let error = socket(text).unwrap_err();
        assert!(error.contains(cause) && error.contains("HOST:PORT"), "{text}: {error}");
    }
}

/// F6
#[test]
fn a_node_is_named_with_or_without_a_url() {
    for (text, url) in [
        ("8001", "http://127.0.0.1:8001/x"),
        ("box", "http://box:8000/x"),
        ("box:80", "http://box/x"),
        ("::1", "http://[::1]:8000/x"),
        ("box:1/v1/", "http://box:1/x"),
        ("HTTP://0.0.0.0:1", "http://127.0.0.1:1/x"),
        ("http://me:word@box/llm/", "http://me:word@box/llm/x"),
    ] {
        assert_eq!(http_url(text, "/x").unwrap().as_str(), url);
    }
}

#[test]
fn fuzz_addresses() {
    let parts = ["http://", "://", ":", "::", "[", "]", "1", "127.0.0.1", "a", "é", "%", "/", "\""];
    bolero::check!().with_iterations(4000).with_max_len(8).for_each(|bytes: &[u8]| {
        let text: String = bytes.iter().map(|b| parts[usize::from(*b) % parts.len()]).collect();
        if let Ok(url) = http_url(&text, "/x") {
            assert!(url.has_host() && url.path().ends_with("/x"), "{text}");
        }
        if let Ok(plain) = text.parse() {
            assert_eq!(socket(&text), Ok(plain));
        }
    });
}
