use super::*;

fn local(peer: &str, name: &'static str, value: &str) -> bool {
    let mut headers = HeaderMap::new();
    headers.insert(name, value.parse().unwrap());
    is_local_program(&peer.parse().unwrap(), &headers)
}

/// K5
#[test]
fn local_programs_connect_from_loopback_and_name_it() {
    for host in ["127.0.0.1:8000", "localhost", "LOCALHOST:1", "localhost.", "[::1]:8000"] {
        assert!(local("127.0.0.1:5000", "host", host), "{host}");
        assert!(!local("10.0.0.7:5000", "host", host), "{host}");
    }
    for host in ["evil.example:8000", "127.0.0.1.evil.example", "8000", "a@localhost", "", "é"] {
        assert!(!local("127.0.0.1:5000", "host", host), "{host}");
    }
}

#[test]
fn pages_and_proxies_are_not_local_programs() {
    assert!(local("[::1]:5000", "accept", "*/*"));
    for name in ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip", "via", "origin"] {
        assert!(!local("[::1]:5000", name, "http://localhost"), "{name}");
    }
}

/// K6
#[test]
fn origins_match_by_scheme_host_and_port() {
    for (pattern, yes, no) in [
        (" HTTP://LocalHost:3000/", "http://localhost:3000", "http://localhost:3001"),
        ("https://a.example:443", "https://a.example", "http://a.example:443"),
        ("https://a.example", "https://A.example", "https://a.example:8443"),
        ("https://*.a.example", "https://b.a.example", "https://ba.example"),
        ("http://localhost:*", "http://localhost:5173", "http://localhost.evil.example"),
        ("http://[::1]:1", "http://[::1]:1", "http://[::2]:1"),
        ("app://obsidian.md", "app://obsidian.md", "null"),
        ("chrome-extension://*", "chrome-extension://abc", "https://abc"),
    ] {
        let pattern = OriginPattern::try_from(pattern.to_owned()).unwrap();
        assert!(pattern.matches(yes) && !pattern.matches(no), "{pattern:?}");
    }
    for wrong in ["", "null", "localhost:3000", "http://local*", "http://*a.example", "x://a,b"] {
        assert!(OriginPattern::try_from(wrong.to_owned()).is_err(), "{wrong}");
    }
}

/// A refusal tells the user to list the origin as it was sent, so that must work.
#[test]
fn fuzz_an_origin_matches_itself() {
    let parts = ["http://", "app://", ":", "[::1]", "80", "A", "b", ".", "é", "/", "@"];
    bolero::check!().with_iterations(4000).with_max_len(6).for_each(|bytes: &[u8]| {
        let text: String = bytes.iter().map(|b| parts[usize::from(*b) % parts.len()]).collect();
        if let Ok(pattern) = OriginPattern::try_from(text.clone()) {
            assert!(pattern.matches(&text) && !pattern.matches("http://other"), "{text}");
        }
    });
}
