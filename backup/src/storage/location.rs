//! The argument that says where backups are: a local path or `s3://BUCKET/PATH`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use krita_proto::paths::check_local;

const SCHEME: &str = "s3://";

/// A directory or a prefix in a bucket, as the user named it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Location {
    /// A local or mounted directory.
    Directory(PathBuf),
    /// A prefix in an S3 bucket.
    Bucket {
        /// The bucket's name.
        bucket: String,
        /// The prefix, without a slash at either end. Empty for the whole bucket.
        prefix: String,
    },
}

impl Location {
    /// Parses a path or a URL. The error says which forms are valid.
    pub fn parse(argument: OsString) -> Result<Self, String> {
        let text = argument.to_string_lossy();
        let after = |start: &str| {
            let (head, rest) = text.trim_start().split_at_checked(start.len())?;
            head.eq_ignore_ascii_case(start).then_some(rest)
        };
        if let Some(rest) = after(SCHEME) {
            return Self::in_bucket(rest);
        }
        // With one slash, this is a valid path, but a mistyped URL unless that directory exists.
        if after("s3:/").is_some() && !Path::new("s3:").is_dir() {
            return Err(
                "a bucket's URL must start with s3://; for a local directory, write ./s3:/".to_owned()
            );
        }
        check_local(&argument).map_err(|expected| format!("it must be s3://BUCKET/PATH, or {expected}"))?;
        match argument.is_empty() {
            true => Err("it must be a directory or s3://BUCKET/PATH".to_owned()),
            false => Ok(Self::Directory(argument.into())),
        }
    }

    fn in_bucket(rest: &str) -> Result<Self, String> {
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !bucket.starts_with(|c: char| c.is_ascii_alphanumeric()) || !bucket.chars().all(is_allowed) {
            let rule = "s3:// must be followed by the name of a bucket; set a server in AWS_ENDPOINT_URL";
            return Err(rule.to_owned());
        }
        // Scripts join paths with doubled slashes, which would otherwise name other objects.
        let segments: Vec<&str> = prefix.split('/').filter(|segment| !segment.is_empty()).collect();
        let prefix = segments.join("/");
        match object_store::path::Path::parse(&prefix) {
            Ok(_) => Ok(Self::Bucket { bucket: bucket.to_owned(), prefix }),
            Err(_) => Err("a path in a bucket must not contain `.`, `..` or control characters".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_buckets_and_everything_else_is_a_path() {
        let parse = |text: &str| Location::parse(text.into());
        let bucket =
            |prefix: &str| Ok(Location::Bucket { bucket: "b-1".to_owned(), prefix: prefix.to_owned() });
        assert_eq!([parse("s3://b-1"), parse("S3://b-1/")], [bucket(""), bucket("")]);
        assert_eq!(parse("s3://b-1//a b/c%20/"), bucket("a b/c%20"));
        for path in ["backups", "./s3:/b/x", "./s3://b/x", "/mnt/s3://b", "C://data"] {
            assert_eq!(parse(path), Ok(Location::Directory(path.into())));
        }
        for wrong in
            ["", "s3://", "s3:///x", "s3:/b/x", "s3://host:9000/b", "s3://b/../x", "gs://b", "file:///x"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
