//! The age keys of a command: the recipients that it encrypts to, and the identities that it decrypts with.
//!
//! A backup job has only public keys, yet it must read back which keys it has copied: within one run if its snapshot
//! expires, and across runs to resume or to be incremental. It therefore adds a key of its own as a recipient:
//!
//! - By default, that is a one-time key that exists only in memory. The next run can read nothing.
//! - A *catalog key* is kept in a file. It is a recipient only of [`Audience::Catalog`] files, which hold no values.
//!
//! No error message repeats a line of a key file or a malformed key, because it may be a secret.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{self, BufRead, Read, Write};
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret;
use age::stream::StreamReader;
use age::{DecryptError, Decryptor, Encryptor, pq};
use krita_proto::ordering::CollectTree as _;
use krita_toolkit::save::{self, Secrecy};

use super::{Error, ErrorKind, read_text, sha256_of};

#[allow(deprecated, reason = "`age-keygen` generates X25519 keys by default")]
type ClassicRecipient = age::x25519::Recipient;
type ClassicIdentity = age::x25519::Identity;

/// The start of every private key, in upper case.
const SECRET: &str = "AGE-SECRET-KEY-";

/// Who can decrypt a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Audience {
    /// The recipients. For files that contain values.
    Data,
    /// The recipients and the catalog key.
    Catalog,
}

/// The default has no keys: it writes unencrypted files, and cannot read encrypted ones.
#[derive(Default)]
pub struct Keys {
    recipients: Vec<Recipient>,
    /// The job's own key. It is present if and only if there are recipients.
    own: Option<Identity>,
    /// True if `own` is a catalog key, and false if it is a one-time key.
    has_catalog_key: bool,
    identities: Vec<Identity>,
}

enum Recipient {
    Classic(ClassicRecipient),
    PostQuantum(Box<pq::Recipient>),
}

enum Identity {
    Classic(ClassicIdentity),
    PostQuantum(Box<pq::Identity>),
}

impl Keys {
    /// The keys for writing: `recipients`, and those in `files`. The file `catalog_key` is created if it is missing.
    pub fn for_writing(
        recipients: &[String],
        files: &[PathBuf],
        catalog_key: Option<&Path>,
    ) -> Result<Self, Error> {
        let parse = |text: &String| Recipient::parse(text).map_err(|reason| unusable("--recipient", reason));
        let mut all: Vec<Recipient> = recipients.iter().map(parse).collect::<Result<_, _>>()?;
        for file in files {
            all.extend(read_keys(file, Recipient::parse)?);
        }
        let Some(first) = all.first() else {
            return match catalog_key {
                Some(_) => Err(unusable("--catalog-key", "it requires --recipient or --recipients-file")),
                None => Ok(Self::default()),
            };
        };
        let own = match catalog_key {
            Some(path) => Identity::read_or_create(path, first)?,
            None => Identity::generate_like(first),
        };
        // A classic recipient would undo the protection that a post-quantum one gives, so age refuses the mix.
        if all.iter().any(|recipient| recipient.is_classic() != own.to_public().is_classic()) {
            let reason =
                "the recipients and the catalog key must all be post-quantum (age1pq1...), or none of them";
            return Err(unusable("the keys together", reason));
        }
        Ok(Self {
            recipients: all,
            own: Some(own),
            has_catalog_key: catalog_key.is_some(),
            ..Self::default()
        })
    }

    /// The keys for reading: the identities in `files`.
    pub fn for_reading(files: &[PathBuf]) -> Result<Self, Error> {
        let mut identities = Vec::new();
        for file in files {
            identities.extend(read_keys(file, Identity::parse)?);
        }
        Ok(Self { identities, ..Self::default() })
    }

    pub(crate) fn encrypts(&self) -> bool {
        !self.recipients.is_empty()
    }

    pub(crate) fn has_catalog_key(&self) -> bool {
        self.has_catalog_key
    }

    /// Whether there is any private key.
    pub(crate) fn can_decrypt(&self) -> bool {
        self.own.is_some() || !self.identities.is_empty()
    }

    /// Identifies the recipients without revealing them: the start of the SHA-256 of each public key.
    pub(crate) fn fingerprints(&self) -> BTreeSet<String> {
        self.recipients
            .iter()
            .map(|recipient| sha256_of(recipient.text().as_bytes())[..16].to_owned())
            .collect_tree()
    }

    /// Encrypts a small file. Returns `None` if there are no recipients.
    pub(crate) fn encrypt(&self, plain: &[u8], audience: Audience) -> Result<Option<Vec<u8>>, Error> {
        let encrypt = |encryptor: Encryptor| {
            let mut stream = encryptor.wrap_output(Vec::new())?;
            stream.write_all(plain)?;
            stream.finish()
        };
        self.encryptor(audience)?.map(encrypt).transpose().map_err(|error| unusable("the recipients", error))
    }

    /// Decrypts a small file. `file` names it in errors.
    pub(crate) fn decrypt(&self, encrypted: &[u8], file: impl Display) -> Result<Vec<u8>, Error> {
        let mut plain = Vec::new();
        let read = self.decrypting(encrypted, &file)?.read_to_end(&mut plain);
        read.map(|_| plain).map_err(|error| Error::of_reading(&file, error))
    }

    pub(super) fn encryptor(&self, audience: Audience) -> Result<Option<Encryptor>, Error> {
        let Some(own) = &self.own else { return Ok(None) };
        let own = (audience == Audience::Catalog || !self.has_catalog_key).then(|| own.to_public());
        let recipients = self.recipients.iter().chain(&own).map(Recipient::as_dyn);
        Encryptor::with_recipients(recipients).map(Some).map_err(|error| unusable("the recipients", error))
    }

    pub(super) fn decrypting<R: BufRead>(
        &self,
        from: R,
        file: impl Display,
    ) -> Result<StreamReader<R>, Error> {
        let identities = self.identities.iter().chain(&self.own).map(Identity::as_dyn);
        let key = |reason| Error::new(ErrorKind::Key, format!("cannot decrypt {file}: {reason}"));
        Decryptor::new_buffered(from).and_then(|header| header.decrypt(identities)).map_err(|error| {
            match error {
                DecryptError::NoMatchingKeys if self.can_decrypt() => {
                    key("wrong key; --identity must be the private key of one of its recipients")
                }
                DecryptError::NoMatchingKeys => key("it is encrypted; pass a private key with --identity"),
                DecryptError::Io(error) => Error::of_reading(&file, error),
                _ => Error::new(ErrorKind::Corrupt, format!("{file} is damaged: its age header is invalid")),
            }
        })
    }
}

impl Recipient {
    fn parse(text: &str) -> Result<Self, &'static str> {
        // `age-keygen -o FILE` prints this label before the key.
        let text = text.trim().trim_start_matches("Public key:").trim_start();
        let parsed =
            text.parse().map(Self::Classic).or_else(|_| text.parse().map(Box::new).map(Self::PostQuantum));
        parsed.map_err(|_| match text {
            _ if is_secret(text) => "it is a private key; `age-keygen -y FILE` prints its public key",
            _ if text.starts_with("ssh-") => "SSH keys are not supported; create a key with `age-keygen`",
            _ if Path::new(text).is_file() => "it is a file's name; pass a file with --recipients-file",
            _ => "it must be a complete public key from `age-keygen`, which starts with age1",
        })
    }

    fn is_classic(&self) -> bool {
        matches!(self, Self::Classic(_))
    }

    fn text(&self) -> String {
        match self {
            Self::Classic(key) => key.to_string(),
            Self::PostQuantum(key) => key.to_string(),
        }
    }

    fn as_dyn(&self) -> &dyn age::Recipient {
        match self {
            Self::Classic(key) => key,
            Self::PostQuantum(key) => &**key,
        }
    }
}

impl Identity {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let parsed =
            text.parse().map(Self::Classic).or_else(|_| text.parse().map(Box::new).map(Self::PostQuantum));
        parsed.map_err(|_| match text {
            _ if text.starts_with("age-encryption.org/") || text.starts_with("-----BEGIN AGE") => {
                "the file is encrypted; decrypt it on the fly with `--identity <(age --decrypt FILE)`"
            }
            _ if text.starts_with("age1") => "it is a public key, and a private key is needed",
            _ => {
                "it must be a complete private key from `age-keygen`; SSH keys and plugins are not supported"
            }
        })
    }

    #[allow(deprecated, reason = "the key must be of the same kind as the recipients")]
    fn generate_like(recipient: &Recipient) -> Self {
        match recipient {
            Recipient::Classic(_) => Self::Classic(ClassicIdentity::generate()),
            Recipient::PostQuantum(_) => Self::PostQuantum(Box::new(pq::Identity::generate())),
        }
    }

    fn read_or_create(path: &Path, like: &Recipient) -> Result<Self, Error> {
        if path.exists() || is_secret(&path.to_string_lossy()) {
            let only = <[Self; 1]>::try_from(read_keys(path, Self::parse)?);
            return only
                .map(|[only]| only)
                .map_err(|_| unusable(path.display(), "it must hold exactly one key"));
        }
        let identity = Self::generate_like(like);
        let secret = match &identity {
            Self::Classic(key) => key.to_string(),
            Self::PostQuantum(key) => key.to_string(),
        };
        let text = format!("# The catalog key of `kritactl backup create`.\n{}\n", secret.expose_secret());
        let saved = save::create(path, &text, Secrecy::Secret).and_then(|()| save::flush_folder(path));
        saved.map(|()| identity).map_err(|error| Error::of_disk("create the catalog key", path, &error))
    }

    fn to_public(&self) -> Recipient {
        match self {
            Self::Classic(key) => Recipient::Classic(key.to_public()),
            Self::PostQuantum(key) => Recipient::PostQuantum(Box::new(key.to_public())),
        }
    }

    fn as_dyn(&self) -> &dyn age::Identity {
        match self {
            Self::Classic(key) => key,
            Self::PostQuantum(key) => &**key,
        }
    }
}

/// Reads a file with one key per line, and at least one key. Blank lines and comments are ignored.
fn read_keys<K>(path: &Path, parse: fn(&str) -> Result<K, &'static str>) -> Result<Vec<K>, Error> {
    let text = read_text(path).map_err(|error: io::Error| match is_secret(&path.to_string_lossy()) {
        true => unusable("a private key as an argument", "pass the name of a file that holds it"),
        false => unusable(path.display(), error),
    })?;
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.split('#').next().unwrap_or_default().trim();
        if !line.is_empty() {
            let at = |reason| unusable(format_args!("line {number} of {}", path.display()), reason);
            keys.push(parse(line).map_err(at)?);
        }
    }
    if keys.is_empty() { Err(unusable(path.display(), "it holds no key")) } else { Ok(keys) }
}

fn is_secret(text: &str) -> bool {
    text.to_ascii_uppercase().contains(SECRET)
}

fn unusable(what: impl Display, reason: impl Display) -> Error {
    Error::new(ErrorKind::Key, format!("cannot use {what}: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::tests::{Scratch, key_pair};
    use super::*;

    fn can_read(keys: &Keys, encrypted: &[u8]) -> bool {
        keys.decrypt(encrypted, "file").is_ok_and(|plain| plain == b"plain")
    }

    fn encrypted(keys: &Keys, audience: Audience) -> Vec<u8> {
        keys.encrypt(b"plain", audience).unwrap().unwrap()
    }

    #[test]
    fn catalog_key_decrypts_catalogs_but_no_data() {
        let scratch = Scratch::new();
        let (public, secret) = key_pair();
        let open =
            || Keys::for_writing(std::slice::from_ref(&public), &[], Some(&scratch.join("job"))).unwrap();
        let [data, catalog] =
            [Audience::Data, Audience::Catalog].map(|audience| encrypted(&open(), audience));
        assert!(can_read(&open(), &catalog) && !can_read(&open(), &data));
        let owner = Keys::for_reading(&[scratch.file("owner", secret)]).unwrap();
        assert!(can_read(&owner, &catalog) && can_read(&owner, &data));
    }

    #[test]
    fn one_time_key_serves_only_its_own_run() {
        let post_quantum = pq::Identity::generate().to_public().to_string();
        for public in [key_pair().0, post_quantum.clone()] {
            let open = || Keys::for_writing(std::slice::from_ref(&public), &[], None).unwrap();
            let first = open();
            let data = encrypted(&first, Audience::Data);
            assert!(can_read(&first, &data) && !can_read(&open(), &data));
        }
        assert!(Keys::for_writing(&[key_pair().0, post_quantum], &[], None).is_err());
    }

    #[test]
    fn key_files_are_read_as_editors_and_shells_save_them() {
        let scratch = Scratch::new();
        let [(first, first_secret), (second, second_secret)] = [key_pair(), key_pair()];
        let recipients = format!("\u{feff}# on call\r\n\r\n  {first}  # Ann\r\nPublic key: {second}");
        let keys = Keys::for_writing(&[], &[scratch.file("recipients", recipients)], None).unwrap();
        let utf16 = format!("\u{feff}# public key: {second}\r\n{second_secret}\r\n");
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [scratch.file("first", first_secret), scratch.file("second", utf16)] {
            assert!(can_read(&Keys::for_reading(&[file]).unwrap(), &encrypted(&keys, Audience::Data)));
        }
    }

    #[test]
    fn unusable_keys_are_rejected_without_repeating_a_secret() {
        let scratch = Scratch::new();
        let (public, secret) = key_pair();
        let truncated = &secret[..secret.len() - 1];
        for (result, advice) in [
            (Keys::for_writing(&[String::new()], &[], None), "starts with age1"),
            (Keys::for_writing(std::slice::from_ref(&secret), &[], None), "age-keygen -y"),
            (Keys::for_writing(&[], &[scratch.file("secret", &secret)], None), "age-keygen -y"),
            (Keys::for_writing(&[], &[scratch.file("empty", "# none\n")], None), "holds no key"),
            (Keys::for_writing(&[], &[], Some(&scratch.join("job"))), "requires --recipient"),
            (Keys::for_reading(&[secret.clone().into()]), "name of a file"),
            (Keys::for_reading(&[scratch.file("public", public)]), "a private key is needed"),
            (Keys::for_reading(&[scratch.file("truncated", truncated)]), "line 1 of"),
            (Keys::for_reading(&[scratch.file("locked", "age-encryption.org/v1\n")]), "age --decrypt"),
        ] {
            let message = result.err().expect(advice).to_string();
            assert!(message.contains(advice) && !message.contains(truncated), "{message}");
        }
        assert!(!fs::exists(scratch.join("job")).unwrap());
    }
}
