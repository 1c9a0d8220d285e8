//! Tests of loading configurations, and of the errors and warnings.

use proptest::prelude::*;

use super::*;

const EXAMPLE: &str = r#"cluster_name: "mycluster"
node_id: "node1"
peers:
  - address: "127.0.0.1:8080"
  - address: "127.0.0.1:8081"
  - address: "127.0.0.1:8082"
data_directory: "/var/lib/krita"
port: 8080
"#;

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn load_with(
    text: &str,
    environment: &[(&str, &str)],
    flags: &[(&str, &str)],
) -> Result<Loaded, ConfigErrors> {
    let path = Path::new("/etc/krita/krita.yaml");
    load(Sources {
        fallbacks: &[],
        file: Some((path, text)),
        environment: &pairs(environment),
        flags: &pairs(flags),
        memory_bytes: Some(8 << 30),
        cores: 8,
        is_here: Some(|host| host == "this.example"),
        may_be_virtual: false,
    })
}

/// Asserts that the example is rejected with `lines` added, and that the error contains every `expected` text.
fn refused(lines: &str, expected: &[&str]) {
    let text = format!("{EXAMPLE}{lines}\n");
    let environment: &[_] = if lines.contains("insecure") { &[] } else { &[("KRITA_TOKEN", "krita_x")] };
    let error = load_with(&text, environment, &[]).expect_err(lines).to_string();
    for part in expected {
        assert!(error.contains(part), "{lines:?} gave {error:?}, without {part:?}");
    }
}

fn accepted(lines: &str) -> Config {
    let text = format!("{EXAMPLE}{lines}\n");
    load_with(&text, &[("KRITA_TOKEN", "krita_x")], &[])
        .unwrap_or_else(|error| panic!("{lines}: {error}"))
        .config
}

#[test]
fn the_documented_example_works_unchanged() {
    let loaded = load_with(EXAMPLE, &[("KRITA_TOKEN", "krita_x"), ("PATH", "/bin")], &[]).expect("valid");
    assert_eq!(loaded.warnings, Vec::<String>::new());
    let config = loaded.config;
    assert_eq!((config.cluster_name.as_str(), config.node_id.as_str()), ("mycluster", "node1"));
    assert_eq!(config.peers, ["127.0.0.1:8080", "127.0.0.1:8081", "127.0.0.1:8082"]);
    assert_eq!(config.data_directory, Path::new("/var/lib/krita"));
    assert_eq!(config.advertised_address, "127.0.0.1:8080");
    assert_eq!(config.bind_address, "127.0.0.1:8080".parse().expect("an address"));
    assert_eq!(config.tls_cert_path.as_deref(), Some(Path::new("/etc/krita/certs")));
    assert_eq!(config.token_digest, Some(TokenDigest::of("krita_x")));
    assert_eq!((config.shards, config.replication_factor, config.cores), (None, 3, None));
    assert_eq!(config.lease(), Some(Duration::from_millis(600)));
    assert_eq!((config.segment_bytes, config.log_file), (64 << 20, None));
}

#[test]
fn flags_override_variables_and_variables_override_the_file() {
    let environment = [
        ("KRITA_CLUSTER_NAME", "other"),
        ("KRITA_DATA_DIRECTORY", "data"),
        ("KRITA_PORT", "8081"),
        ("KRITA_TLS_CERT_PATH", "/c"),
        ("KRITA_TOKEN", "krita_x"),
        ("KRITA_SEGMENT_BYTES", "8 MiB"),
        ("KRITA_HOST", "for the client"),
    ];
    let loaded = load_with(EXAMPLE, &environment, &[("--port", "8082"), ("node-id", "n3")]).expect("valid");
    assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    let config = loaded.config;
    assert_eq!((config.cluster_name.as_str(), config.node_id.as_str(), config.port), ("other", "n3", 8082));
    assert_eq!(config.data_directory, Path::new("data"), "relative to the working directory");
    assert_eq!(config.tls_cert_path.as_deref(), Some(Path::new("/c")));
    assert_eq!((config.segment_bytes, config.advertised_address.as_str()), (8 << 20, "127.0.0.1:8082"));
    let loaded = load_with(EXAMPLE, &[("KRITA_TOKEN", "x"), ("KRITA_PROT", "1")], &[]).expect("valid");
    assert!(loaded.warnings[0].contains("KRITA_PROT") && loaded.warnings[0].contains("did you mean port?"));
}

#[test]
fn file_overrides_fallbacks() {
    let digest = TokenDigest::of("krita_y");
    let load = |text: &str| {
        let found = pairs(&[("token", "krita_x")]);
        load(Sources { fallbacks: &found, file: Some((Path::new("krita.yaml"), text)), ..Sources::default() })
    };
    assert_eq!(load(EXAMPLE).expect("valid").config.token_digest, Some(TokenDigest::of("krita_x")));
    let text = format!("{EXAMPLE}token: krita_y");
    assert_eq!(load(&text).expect("valid").config.token_digest, Some(digest));
}

#[test]
fn environment_variables_alone_can_configure_a_node() {
    let environment = [
        ("KRITA_CLUSTER_NAME", "c"),
        ("KRITA_NODE_ID", "n"),
        ("KRITA_DATA_DIRECTORY", "/d"),
        ("KRITA_TOKEN", "t"),
        ("KRITA_PEERS", "a.example:8080, b.example:8081"),
    ];
    let environment = pairs(&environment);
    let config = load(Sources { environment: &environment, ..Sources::default() }).expect("valid").config;
    assert_eq!(config.peers, ["a.example:8080", "b.example:8081"]);
    assert_eq!(config.bind_address, "0.0.0.0:8080".parse().expect("an address"));
    let missing = load(Sources::default()).expect_err("nothing given").to_string();
    for key in ["cluster_name", "node_id", "data_directory"] {
        assert!(
            missing.contains(&format!("{key} is missing: set it in krita.yaml or as KRITA_")),
            "{missing}"
        );
    }
}

#[test]
fn empty_and_service_link_variables_are_ignored() {
    let text = format!("{EXAMPLE}token: krita_x\n");
    let alone = load_with(&text, &[], &[]).expect("valid");
    let idle = [
        ("KRITA_PEERS", ""),
        ("KRITA_TOKEN", " "),
        ("KRITA_CORES", ""),
        ("KRITA_PORT", "tcp://10.0.0.7:8080"),
        ("KRITA_PORT_8080_TCP_ADDR", "10.0.0.7"),
        ("KRITA_SERVICE_HOST", "10.0.0.7"),
    ];
    let beside = load_with(&text, &idle, &[]).expect("valid");
    assert_eq!(format!("{:?}", beside.config), format!("{:?}", alone.config));
    let [warning] = &beside.warnings[..] else { panic!("one warning for all: {:?}", beside.warnings) };
    for part in ["krita: KRITA_PORT, KRITA_PORT_8080_TCP_ADDR, KRITA_SERVICE_HOST;", "enableServiceLinks"] {
        assert!(warning.contains(part), "{warning}");
    }
}

#[test]
fn flag_overrides_an_invalid_variable() {
    let environment = [("KRITA_PORT", "many"), ("KRITA_TOKEN", "krita_x\n")];
    let error = load_with(EXAMPLE, &environment, &[]).expect_err("no port").to_string();
    assert_eq!(error, "KRITA_PORT: port is \"many\": expected 1 to 65535 (port)");
    let loaded = load_with(EXAMPLE, &environment, &[("port", "8082")]).expect("the flag overrides it");
    assert_eq!((loaded.config.port, loaded.config.token_digest), (8082, Some(TokenDigest::of("krita_x"))));
    assert!(loaded.warnings[0].contains("ignored because --port is set"), "{:?}", loaded.warnings);
}

#[test]
fn log_level_and_format_are_validated() {
    assert_eq!(accepted("log_level: warning").log_level, "warn");
    assert_eq!(accepted("log_level: info,krita_node=DEBUG").log_level, "info,krita_node=debug");
    assert_eq!(accepted("").log_format, LogFormat::Text);
    assert_eq!(accepted("log_format: json").log_format, LogFormat::Json);
    refused("log_format: xml", &["krita.yaml:9:1: log_format is \"xml\": expected text or json"]);
    refused("log_level: inof", &["krita.yaml:9:1: log_level is \"inof\": expected off, error, warn"]);
}

#[test]
fn all_errors_are_reported_with_their_locations() {
    let text = "# A node.\ncluster_name: c\nnode-id: n\ndata_directory: d\nport: 80800\nshards: 64\n\
                heartbeat_interval_ms: 700\nsegment_bytes: 4194305\nshards: 8\ninsecure: true\n";
    let error = load_with(text, &[], &[]).expect_err("six mistakes").to_string();
    let wanted = "\
/etc/krita/krita.yaml:3:1: unknown key node-id; did you mean node_id?
/etc/krita/krita.yaml:5:1: port is \"80800\": expected 1 to 65535 (port)
/etc/krita/krita.yaml:9:1: duplicate key shards, first set at /etc/krita/krita.yaml:6:1: remove one of them
node_id is missing: set it in /etc/krita/krita.yaml or as KRITA_NODE_ID; `init` writes a complete file
/etc/krita/krita.yaml:7:1: heartbeat_interval_ms is 700, but must be at most half of election_timeout_ms (750), or \
one lost heartbeat could start an election: lower it or raise election_timeout_ms
/etc/krita/krita.yaml:8:1: segment_bytes is 4194305: expected a multiple of 1 MiB";
    assert_eq!(error, wanted);
}

#[test]
fn errors_give_a_location_and_a_remedy() {
    refused("shards: [", &["/etc/krita/krita.yaml:9:9", "invalid YAML"]);
    refused("port: 8081", &["krita.yaml:9:1: duplicate key port, first set at /etc/krita/krita.yaml:8:1"]);
    refused("prot: 1", &["/etc/krita/krita.yaml:9:1", "unknown key prot", "did you mean port?"]);
    refused("replication-factor: 1", &["did you mean replication_factor?"]);
    refused("entirely_strange: 1", &["docs/reference/configuration.md"]);
    refused("shards: 0", &["krita.yaml:9:1: shards is \"0\": expected auto, or 1 to 4096 (shards)"]);
    refused("replication_factor: 8", &["expected 1 to 7 (replicas)"]);
    refused("cores: -1", &["auto, or 1 to 1024 (cores)"]);
    refused("segment_bytes: 3 MiB", &["4 MiB to 1 GiB, in bytes or with the unit KiB"]);
    refused("segment_bytes: 4194305", &["a multiple of 1 MiB"]);
    refused("bind_address: localhost", &["an IP address"]);
    refused("advertised_address: \"127.0.0.1:9\"", &["is not in peers"]);
    refused("leader_lease: yes please", &["true or false"]);
    refused("log_level: [info]", &["log_level has the wrong type"]);
    refused("heartbeat_interval_ms: 501", &["at most half of election_timeout_ms (750)"]);
    refused("leader_lease_ms: 900", &["election_timeout_ms (750) minus 10 % clock drift (675)"]);
    refused("token: \"a\"\ntoken_sha256: \"12\"", &["token_sha256 is malformed"]);
    let digest = TokenDigest::of("b").to_hex();
    refused(&format!("token: krita_x\ntoken_sha256: \"{digest}\""), &["do not match"]);
    let of_a_client = [("KRITA_TOKEN", "app"), ("KRITA_TOKEN_FILE", "f"), ("KRITA_PROFILE", "p")];
    let beside =
        load_with(&format!("{EXAMPLE}token_sha256: \"{digest}\""), &of_a_client, &[]).expect("valid");
    assert!(beside.warnings.is_empty() && beside.config.token_digest != Some(TokenDigest::of("app")));
    let digest = TokenDigest::of("").to_hex();
    refused(
        &format!("token_sha256: \"{digest}\""),
        &["digest of an empty string", "docs/operate/security.md"],
    );
    let several = load_with("port: 0\nshards: 0\n", &[], &[]).expect_err("six mistakes");
    assert_eq!(several.0.len(), 6, "{several}");
    let no_token = load_with(EXAMPLE, &[], &[]).expect_err("no token").to_string();
    assert!(no_token.contains("token_sha256") && no_token.contains("KRITA_TOKEN"), "{no_token}");
    assert!(load_with("just text", &[], &[]).expect_err("no keys").to_string().contains("krita.yaml:1:1"));
}

#[test]
fn ambiguous_advertised_address_is_rejected() {
    let base = "cluster_name: c\nnode_id: n\ndata_directory: d\ntoken: t\n";
    let with = |lines: &str| load_with(&format!("{base}{lines}"), &[], &[]).map(|loaded| loaded.config);
    let same_port = "peers: [{address: \"a:8080\"}, {address: \"b:8080\"}]\n";
    assert!(with(same_port).expect_err("two").to_string().contains("set advertised_address"));
    let chosen = with(&format!("{same_port}advertised_address: b:8080")).expect("valid");
    assert_eq!(chosen.advertised_address, "b:8080");
    assert!(with("peers: [\"a:1\"]").expect_err("none").to_string().contains("no entry in peers"));
    assert!(with("peers: [\"a:8080\", \"a:8080\"]").expect_err("twice").to_string().contains("twice"));
    assert!(with("peers: [\"a\"]").is_err());
    assert_eq!(with("peers:").expect("valid").advertised_address, "127.0.0.1:8080");
    let config = with("bind_address: 0.0.0.0\nport: 99").expect("valid");
    assert_eq!(
        (config.bind_address.to_string().as_str(), config.advertised_address.as_str()),
        ("0.0.0.0:99", "127.0.0.1:99")
    );
    let config = with("advertised_address: \"[::1]:8080\"").expect("valid");
    assert_eq!(config.bind_address.to_string(), "[::1]:8080");
    assert_eq!(config.data_directory, Path::new("/etc/krita/d"), "relative to the file's directory");
}

#[test]
fn remote_members_require_a_reachable_address() {
    let base = "cluster_name: c\nnode_id: n\ndata_directory: d\ntoken: t\nport: 8081\n";
    let with = |lines: &str| load_with(&format!("{base}{lines}"), &[], &[]).map(|loaded| loaded.config);
    let join = |members: &str, more: &str| with(&format!("join: {members}\n{more}"));
    let text = join(r#"["other.example:8080"]"#, "")
        .expect_err("a remote member cannot reach 127.0.0.1")
        .to_string();
    for part in
        ["krita.yaml:6:1: join lists other.example:8080", "set advertised_address", "followed by :8081"]
    {
        assert!(text.contains(part), "{text}");
    }
    assert!(join(r#"["192.0.2.1:8080"]"#, "bind_address: 0.0.0.0").is_err());
    assert!(with(r#"peers: ["localhost:8081", "other.example:8080"]"#).is_err());
    for (members, more) in [
        // One of the members in `join` is on this machine.
        (r#"["127.0.0.1:8080"]"#, ""),
        (r#"["localhost:8080", "other.example:8080"]"#, ""),
        (r#"["[::1]:8080"]"#, "bind_address: 0.0.0.0"),
        (r#"["this.example:8080"]"#, ""),
        // The address is explicit, or an operator will name the cluster to join.
        (r#"["other.example:8080"]"#, "advertised_address: this.example:8081"),
        (r#"["other.example:8080"]"#, "advertised_address: 127.0.0.1:8081"),
        (r#"["other.example:8080"]"#, "bind_address: 192.0.2.1"),
        (r#"["other.example:8080"]"#, "bind_address: 127.0.0.1"),
        (r#"["other.example:8080"]"#, "wait_for_order: true"),
    ] {
        join(members, more).unwrap_or_else(|error| panic!("{members} {more}: {error}"));
    }
    with(r#"peers: ["127.0.0.1:8081", "this.example:8080"]"#).expect("all on one machine");
}

#[test]
fn auto_join_lets_all_nodes_share_one_list() {
    let base = "cluster_name: c\nnode_id: n\ndata_directory: d\ntoken: t\nadvertised_address: n:1\n";
    for list in [r#"peers: ["a:1", "b:1"]"#, r#"join: ["a:1", "n:1", "b:1"]"#] {
        let load = |is_set| load_with(&format!("{base}{list}\nauto_join: {is_set}"), &[], &[]);
        assert!(load(false).is_err(), "{list}");
        assert_eq!(load(true).expect(list).config.other_nodes().collect::<Vec<_>>(), ["a:1", "b:1"]);
    }
}

#[test]
fn node_with_a_host_name_listens_on_ipv4_and_ipv6() {
    let base = "cluster_name: c\nnode_id: n\ndata_directory: d\ntoken: t\n";
    let listens = |lines: &str| {
        let config = load_with(&format!("{base}{lines}"), &[], &[]).expect(lines).config;
        let addresses = [Some(config.bind_address), config.bind_address_ipv6];
        addresses.into_iter().flatten().map(|address| address.to_string()).collect::<Vec<_>>()
    };
    let name = "advertised_address: this.example:8080\n";
    assert_eq!(listens(name), ["0.0.0.0:8080", "[::]:8080"]);
    assert_eq!(listens(&format!("{name}bind_address: 0.0.0.0")), ["0.0.0.0:8080"]);
    assert_eq!(listens(&format!("{name}bind_address: \"::\"")), ["[::]:8080"]);
    assert_eq!(listens(""), ["127.0.0.1:8080"]);
}

#[test]
fn insecure_mode_loads_with_a_warning_without_certificates_or_token() {
    let loaded = load_with(&format!("{EXAMPLE}insecure: true"), &[], &[]).expect("valid");
    assert_eq!((loaded.config.tls_cert_path, loaded.config.token_digest), (None, None));
    assert!(loaded.warnings[0].contains("can read and change all data"), "{:?}", loaded.warnings);
    assert!(load_with(&format!("{EXAMPLE}insecure: maybe"), &[], &[]).is_err());
}

#[test]
fn token_is_enforced_without_tls() {
    let text = format!("{EXAMPLE}token: krita_x\n");
    let token = |flags: &[_]| load_with(&text, &[], flags).expect("valid").config.token_digest;
    assert!(token(&[]).is_some());
    assert!(token(&[("insecure", "true")]).is_some(), "a proxy may speak TLS for the node");
    let config = load_with(&format!("{text}insecure: true"), &[], &[]).expect("valid").config;
    assert!(config.token_digest.is_some());
    let plain = load_with(EXAMPLE, &[], &[("insecure", "true")]).expect("valid").config;
    assert_eq!(plain.token_digest, None);
}

#[test]
fn secrets_show_neither_in_errors_nor_in_debug_output() {
    let secret = "krita_top_secret";
    let config = load_with(EXAMPLE, &[("KRITA_TOKEN", secret)], &[]).expect("valid").config;
    assert!(!format!("{config:?}").contains(secret));
    let error = load_with(EXAMPLE, &[("KRITA_TOKEN_SHA256", secret)], &[]).expect_err("no digest");
    assert!(!error.to_string().contains(secret), "{error}");
}

#[test]
fn cors_origins_are_validated() {
    assert!(accepted("cors_origins: []").cors_origins.is_empty());
    let config = accepted("cors_origins: [https://a.example, \"http://localhost:5173\"]");
    assert_eq!(config.cors_origins, ["https://a.example", "http://localhost:5173"]);
    refused("cors_origins: [https://a.example/]", &["cors_origins", "without a path"]);
}

#[test]
fn encryption_key_has_one_source() {
    let config = accepted("encryption_key_command: echo hunter2");
    assert_eq!(config.encryption.key_command.as_deref(), Some("echo hunter2"));
    assert!(!format!("{config:?}").contains("hunter2"));
    refused("encryption_key_file: a\nencryption_key_command: b", &["only one of encryption_key_file"]);
}

#[test]
fn protection_that_would_do_nothing_is_refused() {
    refused("audit_writes: true", &["set audit_file"]);
    refused("audit_reads: [card/]", &["set audit_file"]);
    refused("encryption_key_file: \"\"", &["source is empty"]);
    let environment = [("KRITA_TOKEN", "krita_x"), ("KRITA_ENCRYPTION_KEY_FILE", "")];
    assert!(load_with(EXAMPLE, &environment, &[]).is_err());
    for source in ["encryption_key_file", "encryption_key_command"] {
        let loaded = load_with(&format!("{EXAMPLE}{source}: a"), &environment, &[]).expect("valid");
        assert!(loaded.config.encryption.is_on());
    }
}

#[test]
fn defaults_are_valid() {
    for key in &KEYS {
        if let Some(default) = key.default {
            assert_eq!(key.check(default), Ok(()), "{}", key.name);
        }
        assert!(key.help.ends_with('.') && !key.help.contains('|'), "{}", key.name);
    }
}

#[test]
fn budgets_default_to_shares_of_the_machine_memory() {
    let config = accepted("filter_bytes: 20MiB\nvalue_cache_bytes: 0");
    assert_eq!((config.memtable_bytes, config.block_cache_bytes), (512 << 20, 1 << 30));
    assert_eq!((config.filter_bytes, config.value_cache_bytes), (20 << 20, 0));
    assert_eq!(accepted("value_cache_bytes: auto").value_cache_bytes, 1 << 30);
    refused("memtable_bytes: 1KiB", &["memtable_bytes", "auto, or 1 MiB to 1024 GiB"]);
}

#[test]
fn budgets_add_up_to_less_than_the_memory_limit() {
    for (limit_mib, cores) in [(256, 1), (512, 1), (512, 3), (4096, 2), (8192, 64)] {
        for caches in ["auto", "1MiB", "64GiB"] {
            let config = accepted(&format!(
                "memory_bytes: {limit_mib}MiB\ncores: {cores}\nblock_cache_bytes: {caches}"
            ));
            let core = config.core_memory(cores);
            let storage = config.memtable_bytes
                + config.block_cache_bytes
                + config.filter_bytes
                + config.value_cache_bytes;
            let of_cores = u64::from(cores) * (core.in_flight + core.pools + core.replication) as u64;
            let connections = u64::from(config.connections_max) << 14;
            assert!(
                storage + of_cores + connections < limit_mib << 20,
                "{limit_mib} MiB, {cores} cores, {caches}"
            );
        }
    }
    refused("memory_bytes: 100MiB", &["memory_bytes", "256 MiB"]);
}

#[test]
fn counts_follow_the_memory_of_a_core() {
    let counts = |limit_mib: u32, cores| {
        let counts = accepted(&format!("memory_bytes: {limit_mib}MiB\ncores: {cores}")).core_counts(cores);
        [counts.long_polls, counts.received_queues, counts.partitions, counts.loaded_partition_bytes >> 20]
    };
    assert_eq!(counts(512, 4), [682, 128, 1_365, 3]);
    assert_eq!(counts(4_096, 4), [5_461, 1_024, 10_922, 24]);
    assert_eq!(counts(65_536, 8), [32_768, 2_048, 49_152, 201]);

    let derived = |limit_mib: u32, cores| {
        let counts = accepted(&format!("memory_bytes: {limit_mib}MiB\ncores: {cores}")).core_counts(cores);
        [counts.relayed_rounds(cores), counts.history_reads(), counts.watch_reads()]
    };
    assert_eq!(derived(512, 4), [3_410, 4_096, 2]);
    assert_eq!(derived(512, 2), [4_095, 5_460, 5]);
    assert_eq!(derived(4_096, 4), [27_305, 16_384, 8]);
    assert_eq!(derived(65_536, 8), [32_768, 16_384, 8]);
}

#[test]
fn memory_limit_that_cannot_hold_causes_a_warning() {
    let warns = |key, value, text| {
        let others =
            [("memory_bytes", "512MiB"), ("cores", "1")].into_iter().filter(|(other, _)| *other != key);
        let settings: Vec<_> = others.chain([(key, value)]).collect();
        load_with(EXAMPLE, &[("KRITA_TOKEN", "x")], &settings)
            .unwrap()
            .warnings
            .iter()
            .any(|it| it.contains::<&str>(text))
    };
    assert!(!warns("cores", "2", "memory"));
    assert!(warns("cores", "8", "too low"));
    assert!(warns("value_cache_bytes", "1GiB", "reduced"));
    assert!(warns("memory_bytes", "9GiB", "exceeds"));
    assert!(warns("connections_max", "10000", "4096 connections"));
}

#[test]
fn memory_limit_lowers_only_the_default_connection_limit() {
    assert_eq!(accepted("memory_bytes: 512MiB").connections_max, 4096);
    assert_eq!(accepted("memory_bytes: 512MiB\nconnections_max: 10000").connections_max, 10_000);
}

#[test]
fn memory_limit_that_needs_smaller_filters_waits_for_a_restart() {
    let [small, large] = ["memory_bytes: 512MiB", "memory_bytes: 8GiB"].map(accepted);
    let (lowered, differences) = large.with_running(&small);
    assert_eq!(lowered.memory_bytes, large.memory_bytes);
    assert_eq!(differences.waiting, ["memory_bytes", "filter_bytes"]);
    assert_eq!(small.with_running(&large).0.memory_bytes, large.memory_bytes);
}

#[test]
fn list_of_cpus_determines_the_number_of_cores() {
    let pinning = |lines: &str| {
        let config = accepted(lines);
        (config.pin_cpus, config.cores)
    };
    assert_eq!([pinning(""), pinning("pin_cpus: off")], [(Pinning::Auto, None), (Pinning::Off, None)]);
    assert_eq!(pinning("pin_cpus: 4-5,1"), (Pinning::Cpus(vec![4, 5, 1]), Some(3)));
    refused("pin_cpus: 4-5\ncores: 3", &["pin_cpus lists 2 CPUs, but cores is 3"]);
    refused("pin_cpus: 1,1", &["pin_cpus", "distinct CPU numbers"]);
}

#[test]
fn default_disk_reserve_has_one_segment_per_core() {
    let reserve = |lines: &str| accepted(lines).disk_reserve_bytes >> 20;
    assert_eq!((reserve(""), reserve("cores: 2"), reserve("segment_bytes: 128MiB")), (512, 256, 1024));
    assert_eq!((reserve("disk_reserve_bytes: 3MiB"), reserve("disk_reserve_bytes: auto")), (3, 512));
}

#[test]
fn virtual_machine_uses_a_lease_only_on_request() {
    let on_machine = |may_be_virtual, lines: &str| {
        let text = format!("{EXAMPLE}insecure: true\n{lines}\n");
        let file = Some((Path::new("krita.yaml"), text.as_str()));
        load(Sources { file, may_be_virtual, ..Sources::default() }).expect("valid").config
    };
    let settings =
        ["", "leader_lease: auto", "leader_lease_ms: 600", "leader_lease: true", "leader_lease: false"];
    let has_lease =
        |may_be_virtual| settings.map(|lines| on_machine(may_be_virtual, lines).lease().is_some());
    assert_eq!(has_lease(true), [false, false, false, true, false]);
    assert_eq!(has_lease(false), [true, true, true, true, false]);
    // Fast failover needs only the short promise.
    assert_eq!(on_machine(true, "").promise(), Duration::from_millis(250));
}

#[test]
fn lease_always_allows_for_clock_drift() {
    for (timeout, drift) in [(100, 1), (100, 40), (1000, 10), (60_000, 1)] {
        let config = accepted(&format!(
            "election_timeout_ms: {timeout}\nmax_clock_drift_percent: {drift}\nheartbeat_interval_ms: 10"
        ));
        let lease = config.lease().expect("leases are on");
        assert!(lease > Duration::ZERO && lease + config.clock_drift_max() < config.election_timeout);
    }
    assert_eq!(accepted("leader_lease: false").lease(), None);
    assert_eq!(accepted("leader_lease_ms: 674").lease(), Some(Duration::from_millis(674)));
}

#[test]
fn lease_is_shortened_if_another_node_has_a_shorter_election_timeout() {
    let config = accepted("election_timeout_ms: 2400");
    let promised = |ms| config.lease_within(Duration::from_millis(ms));
    assert_eq!(promised(750), Some(Duration::from_millis(600)));
    assert_eq!(promised(2400), config.lease());
    assert_eq!(promised(9000), config.lease());
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a test reads the documentation")]
fn configuration_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    if std::env::var_os("KRITA_BLESS").is_some() {
        std::fs::write(&path, reference()).expect("docs can be written");
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == reference(),
        "run KRITA_BLESS=1 cargo test -p krita-node-config configuration_reference"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn loading_an_arbitrary_file_never_panics(
        text in "\\PC{0,80}",
        lines in "([a-z_]{1,20}: ?[\\[\\]{}a-z0-9\":,-]{0,12}\n){0,5}",
    ) {
        for text in [&text, &lines, &format!("{EXAMPLE}{lines}"), &format!("{EXAMPLE}{text}")] {
            let _ = load_with(text, &[], &[]);
        }
    }

    #[test]
    fn loading_an_arbitrary_value_never_panics(at in 0..KEYS.len(), value in "\\PC{0,24}") {
        let _ = load_with(EXAMPLE, &[("KRITA_TOKEN", "x")], &[(KEYS[at].name, value.as_str())]);
    }
}
