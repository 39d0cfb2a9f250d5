use super::*;

fn text_of(bytes: &[u8]) -> io::Result<String> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(bytes).unwrap();
    read_text(file.path())
}

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(order).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packer.write_all(bytes).unwrap();
    packer.finish().unwrap()
}

/// F5, O8
#[test]
fn every_encoding_gives_the_same_text() {
    let plain = "a é\n🦀 \u{feff}\n";
    for text in [plain, "\u{feff}a é\n🦀 \u{feff}\n", "\u{feff}\u{feff}a é\n\u{feff}🦀 \u{feff}\n"]
    {
        for bytes in [text.into(), utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes)] {
            assert_eq!(text_of(&bytes).unwrap(), plain);
            assert_eq!(text_of(&gzip(&bytes)).unwrap(), plain);
        }
    }
}

#[test]
fn what_cannot_be_read_is_named() {
    for (bytes, cause) in [
        (&b"a\ncaf\xe9"[..], "line 2 is not UTF-8"),
        (b"\xff\xfea\0b", "save it as UTF-8"),
        (b"\xff\xfe\0\0a\0\0\0", "save it as UTF-8"),
        (&gzip(b"text")[..12], "gzip"),
        (&gzip(&vec![b' '; 5 << 20]), "larger than 4 MiB"),
    ] {
        let error = text_of(bytes).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

/// F10
#[test]
fn quotes_and_spaces_around_a_value_are_dropped() {
    for text in ["key", " \"key\" \r\n", "'key'", "“key”", "`key`", "\u{feff}key\u{200b}\u{a0}"]
    {
        assert_eq!(unquote(text), "key");
    }
    assert_eq!(unquote("key'"), "key'");
}

/// F2
#[test]
fn only_the_start_of_a_path_is_expanded() {
    let home = std::env::home_dir().unwrap();
    for path in ["~/a b", "~//a b", " ~/a b\r", "\"~/a b\"", "$HOME/a b", "${HOME}/a b"] {
        assert_eq!(expand(Path::new(path)), home.join("a b"), "{path}");
    }
    assert_eq!(expand(Path::new("~")), home);
    for path in ["", "a/~/b", "./~", "~a/b", "$/a", "$NO_SUCH_VARIABLE/a", "org/name"] {
        assert_eq!(expand(Path::new(path)).to_str(), Some(path));
    }
}

#[test]
fn fuzz_encodings() {
    bolero::check!().with_iterations(2000).with_max_len(24).for_each(|bytes: &[u8]| {
        let _ = to_utf8(bytes.to_vec());
        let text = String::from_utf8_lossy(bytes).replace(['\0', '\u{feff}'], "");
        assert!(text.contains(unquote(&text)));
        let saved = utf16(&format!("\u{feff}{text}"), u16::to_le_bytes);
        assert_eq!(to_utf8(saved).unwrap(), text.as_bytes());
    });
}

#[test]
fn secrets_are_read_from_files_of_their_owner_only() {
    use rustix::fs::{CWD, FileType, mknodat};
    let folder = tempfile::tempdir().unwrap();
    let [file, pipe] = ["file", "pipe"].map(|name| folder.path().join(name));
    std::fs::write(&file, "x").unwrap();
    let mode = |mode| std::fs::Permissions::from_mode(mode);
    std::fs::set_permissions(&file, mode(0o600)).unwrap();
    check_owner_only(&file, "keys").unwrap();
    std::fs::set_permissions(&file, mode(0o640)).unwrap();
    let told = |path| check_owner_only(path, "keys").unwrap_err().to_string();
    assert!(told(&file).contains("other users can read keys"));
    mknodat(CWD, &pipe, FileType::Fifo, 0o600.into(), 0).unwrap();
    assert!(told(&pipe).contains("not a regular file"));
}
