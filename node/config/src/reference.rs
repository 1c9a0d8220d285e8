//! Generates `docs/reference/configuration.md` from the key table. A test compares the file with this text.

use std::fmt::Write;

use super::keys::{KEYS, Key};
use super::running::RUNNING;

const HEAD: &str = "\
# Configuration

<!-- Generated from node/config/src/keys.rs by
KRITA_BLESS=1 cargo test -p krita-node-config configuration_reference. -->

A node reads `krita.yaml`, then environment variables, then command-line flags; each overrides the ones before it.
Every key below can be set in `krita.yaml` (`port: 8080`), as a variable (`KRITA_PORT=8080`) or as a flag of `kritad`
(`--set port=8080`, or `--port 8080` for the keys that `kritad --help` lists).

```yaml
cluster_name: \"mycluster\"
node_id: \"node1\"
peers:
  - address: \"127.0.0.1:8080\"
  - address: \"127.0.0.1:8081\"
  - address: \"127.0.0.1:8082\"
data_directory: \"/var/lib/krita\"
port: 8080
```

- A syntax error, an unknown key or an out-of-range value prevents the node from starting. The error gives the location
  and the fix. Run `kritactl config check krita.yaml` to see all errors in advance.
- An invalid variable is ignored if a flag sets the same key.
- An empty variable is treated as unset, and so are the variables that Kubernetes and Docker set for a service named
  krita (`KRITA_PORT=tcp://10.0.0.1:8080`). As an exception, an empty `KRITA_LOG_FILE` or `KRITA_ZONE` clears the value
  from the file. An empty source of the master key is an error, unless another is set.
- A relative path in `krita.yaml`, or a default path, is relative to the directory of `krita.yaml`. A relative path in a
  variable or flag is relative to the working directory.
- Sizes are in bytes, or have the unit KiB, MiB or GiB.
- A running node reloads the keys marked *running*, and changed certificate files, within seconds of a change or on
  SIGHUP. Other keys take effect after a restart; `kritactl config status` lists the pending ones. If the changed file
  is invalid, the node rejects all of it and keeps its current configuration.

| key | values | default | description |
|---|---|---|---|
";

/// The text of `docs/reference/configuration.md`.
pub fn reference() -> String {
    let mut text = HEAD.to_owned();
    for key in &KEYS {
        let running = if RUNNING.contains(&key.name) { " *running*" } else { "" };
        writeln!(text, "| `{}`{running} | {} | {} | {} |", key.name, key.form(), default_of(key), key.help)
            .expect("writing to a String cannot fail");
    }
    text
}

fn default_of(key: &Key) -> String {
    match key.default {
        Some("") => "empty".to_owned(),
        Some(default) => format!("`{default}`"),
        None if key.optional => "unset".to_owned(),
        None => "required".to_owned(),
    }
}
