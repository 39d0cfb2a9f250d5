use super::*;

fn spec(name: &str, keys: &[&str]) -> TenantSpec {
    let keys = keys.iter().map(|key| (*key).to_owned()).collect();
    TenantSpec { name: name.into(), keys, priority: 0, prompt_tokens_per_minute: None }
}

const NOW: UnixTime = UnixTime(1000);
const A: &str = "aaaaaaaaaaaaaaaa";
const B: &str = "bbbbbbbbbbbbbbbb";

fn bearer(key: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(header::AUTHORIZATION, format!("Bearer {key}").parse().unwrap());
    headers
}

#[test]
fn wrong_tenants_are_refused_and_the_former_keys_stay() {
    let keys = Keys::open();
    keys.replace(&[spec("a", &[A])]).unwrap();
    for (specs, error) in [
        (vec![spec("", &[A])], KeyError::Name(String::new())),
        (vec![spec("a b", &[A])], KeyError::Name("a b".into())),
        (vec![spec("a", &[A]), spec("a", &[B])], KeyError::Twice("a".into())),
        (vec![spec("a", &[])], KeyError::NoKey("a".into())),
        (vec![spec("a", &["short"])], KeyError::BadKey("a".into())),
        (vec![spec("a", &["has a space in it, and more"])], KeyError::BadKey("a".into())),
        (vec![spec("a", &[A]), spec("b", &[A])], KeyError::SharedKey("b".into())),
    ] {
        assert_eq!(keys.replace(&specs), Err(error.clone()), "{error}");
        assert_eq!(keys.admit(&bearer(A), NOW).unwrap().id.0, "a");
    }
}

#[test]
fn a_key_comes_in_either_header() {
    let keys = Keys::open();
    assert_eq!(keys.admit(&HeaderMap::new(), NOW).unwrap().id, TenantId::local());
    keys.replace(&[spec("a", &[A]), spec("b", &[B])]).unwrap();
    let mut headers = HeaderMap::new();
    headers.insert("x-api-key", B.parse().unwrap());
    assert_eq!(keys.admit(&headers, NOW).unwrap().id.0, "b");
    assert_eq!(keys.admit(&bearer(A), NOW).unwrap().id.0, "a");
    for (headers, words) in [
        (HeaderMap::new(), "is needed"),
        (bearer(""), "is needed"),
        (bearer("cccccccccccccccc"), "not valid"),
    ] {
        let error = keys.admit(&headers, NOW).unwrap_err();
        assert_eq!(error.kind, Kind::Unauthorised);
        assert!(error.message.contains(words), "{}", error.message);
        assert!(!error.message.contains("cccc"), "a key is not repeated");
    }
}

#[test]
fn a_quota_is_kept_over_a_reload_and_a_huge_prompt_can_be_served() {
    let keys = Keys::open();
    let quota = |n| TenantSpec { prompt_tokens_per_minute: NonZeroU32::new(n), ..spec("a", &[A]) };
    keys.replace(&[quota(1000)]).unwrap();
    assert_eq!(keys.admit(&bearer(A), NOW).unwrap().charge(1_000_000), Ok(()));
    keys.replace(&[quota(1000), spec("b", &[B])]).unwrap();
    let error = keys.admit(&bearer(A), NOW).unwrap().charge(900).unwrap_err();
    assert_eq!(error.kind, Kind::RateLimited);
    assert!((1..=60).contains(&error.retry_after.unwrap()), "{error:?}");
    assert_eq!(keys.admit(&bearer(B), NOW).unwrap().charge(u32::MAX), Ok(()));
    keys.replace(&[quota(2000)]).unwrap();
    assert_eq!(keys.admit(&bearer(A), NOW).unwrap().charge(900), Ok(()), "a new quota begins anew");
}

fn cluster_key(key: &str, role: Role, expires: u64) -> (Digest, Option<ApiKey>) {
    let (digest, expires) = (key_digest(key), Some(UnixTime(expires)));
    (digest, Some(ApiKey { digest, name: String::new(), role, expires }))
}

#[test]
fn the_tables_win_over_the_key_file() {
    let (keys, a) = (Keys::open(), TenantId("a".into()));
    keys.replace(&[TenantSpec { priority: 3, ..spec("a", &[A, B]) }]).unwrap();
    keys.set_keys([(key_digest(B), None)].into_iter(), false);
    assert!(keys.admit(&bearer(B), NOW).unwrap_err().message.contains("revoked"));
    for (settings, priority) in [([(Setting::Priority, 7)], 7), ([(Setting::Concurrency, 1)], 3)] {
        keys.set_tenants([(a.clone(), settings.into())].into(), false);
        assert_eq!(keys.admit(&bearer(A), NOW).unwrap().priority, priority);
    }
}

#[test]
fn a_key_opens_only_its_role_and_only_until_it_expires() {
    let (keys, role) = (Keys::open(), Role::Use(TenantId("a".into()), Vec::new()));
    keys.set_keys(
        [cluster_key(A, role, 1000), cluster_key(B, Role::Admin, 1000)].into_iter(),
        true,
    );
    keys.set_tenants(BTreeMap::new(), true);
    assert_eq!(keys.admit(&bearer(A), NOW).unwrap().id.0, "a");
    assert!(keys.admit(&bearer(A), UnixTime(1001)).unwrap_err().message.contains("expired"));
    assert!(keys.admit(&bearer(B), NOW).is_err());
    assert_eq!([NOW, UnixTime(1001)].map(|now| keys.role(B, now)), [Some(Role::Admin), None]);
}

#[test]
fn hints_cannot_lift_a_tenant_to_one_above_it_unless_its_ceiling_says_so() {
    let keys = Keys::open();
    let tenant = |name, key, priority| TenantSpec { priority, ..spec(name, &[key]) };
    keys.replace(&[tenant("prod", A, 10), tenant("batch", B, -10)]).unwrap();
    let ceiling = |key| keys.admit(&bearer(key), NOW).unwrap().ceiling;
    assert_eq!([ceiling(A), ceiling(B)], [Ceiling::default(), Ceiling { priority: 9, strict: 0 }]);
    keys.set_tenants(
        [(TenantId("batch".into()), [(Setting::MaxStrictPriority, 2)].into())].into(),
        false,
    );
    assert_eq!(ceiling(B), Ceiling { priority: 9, strict: 2 });
}
