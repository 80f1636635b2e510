use crate::bucket::{AccessKey, Credentials};
use crate::*;
use model::Artifact;
use std::path::PathBuf;

fn artifact(source: &str, options: &[(&str, &str)]) -> Artifact {
    Artifact {
        source: source.to_owned(),
        options: options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        ..fixtures::artifact()
    }
}

fn check(source: &str, options: &[(&str, &str)]) -> Plan {
    Plan::of(&artifact(source, options)).unwrap_or_else(|error| panic!("{error}"))
}

fn check_refused(source: &str, options: &[(&str, &str)], reason: &str) {
    let error = Plan::of(&artifact(source, options)).expect_err(source).to_string();
    assert!(error.contains(reason), "{source}: {error}");
}

#[test]
fn addresses_are_read_as_job_files_write_them() {
    let sum = "a".repeat(64);
    let plan = check(&format!("https://h/x/app-1.2.tar.gz?checksum=sha256:{sum}&token=t"), &[]);
    assert_eq!(plan.getter, Getter::Http("https://h/x/app-1.2.tar.gz?token=t".to_owned()));
    assert_eq!(
        (plan.archive, plan.file_name.as_str()),
        (Some(Archive::Tar(Some(Compression::Gzip))), "app-1.2.tar.gz")
    );
    assert_eq!(plan.checksum, Some(ChecksumSource::Inline(Checksum { kind: Digest::Sha256, hex: sum })));
    assert_eq!(check("https://h/x.zip", &[("archive", "False")]).archive, None);
    assert_eq!(check("https://h/x", &[("archive", "zip")]).archive, Some(Archive::Zip));
    assert_eq!(check("https://h/x.tgz//sub/dir", &[]).subdirectory, Some("sub/dir".to_owned()));
    assert_eq!(check("https://h/", &[("filename", "a.bin")]).file_name, "a.bin");
    let git = |url: &str, reference: Option<&str>| {
        let url = url.to_owned();
        let reference = reference.map(str::to_owned);
        Getter::Git(Repository { url, reference, depth: None, key: None })
    };
    assert_eq!(check("git::https://h/r.git?ref=v1", &[]).getter, git("https://h/r.git", Some("v1")));
    assert_eq!(check("github.com/a/b//c", &[]).getter, git("https://github.com/a/b.git", None));
    assert_eq!(check("github.com/a/b//c", &[]).subdirectory, Some("c".to_owned()));
    for source in ["git@h:a/b.git?ref=v1", "git::git@h:a/b.git//c?ref=v1", "git::git@h:/a/b.git?ref=v1"] {
        assert_eq!(check(source, &[]).getter, git("ssh://git@h/a/b.git", Some("v1")), "{source}");
    }
    assert_eq!(check("git::github.com/a/b", &[]).getter, git("https://github.com/a/b.git", None));
    let Getter::Git(keyed) = check("git@h:a?sshkey=+/8=", &[]).getter else { panic!("a repository") };
    assert_eq!((keyed.url.as_str(), keyed.key), ("ssh://git@h/a", Some(SshKey(vec![0xfb, 0xff]))));
    let plan = check("http://[::1]/a.zip#top", &[("v", "1")]);
    assert_eq!((plan.getter, plan.archive), (Getter::Http("http://[::1]/a.zip?v=1".into()), Some(Archive::Zip)));
    let object = |source: &str, options: &[(&str, &str)]| match check(source, options).getter {
        Getter::Bucket(location) => (format!("{}/{}", location.bucket, location.key), location.credentials),
        other => panic!("{other:?}"),
    };
    let keys = [("aws_access_key_id", "a"), ("aws_access_key_secret", "s")];
    let region = "eu-west-1".to_owned();
    let access = AccessKey { key: "a".to_owned(), secret: "s".to_owned(), token: None, region: region.clone() };
    let amazons = "https://s3.eu-west-1.amazonaws.com/b/x";
    assert_eq!(object(&format!("s3::{amazons}"), &keys), (amazons.to_owned(), Credentials::Job(access)));
    assert_eq!(object("s3://h:9000/b/x", &[]), ("https://h:9000/b/x".to_owned(), Credentials::None));
    let short = "my-bucket.s3-eu-west-1.amazonaws.com/app.tar.gz";
    assert_eq!(object(short, &[]), (format!("https://{short}"), Credentials::NodeAws { region }));
    assert_eq!(object("www.googleapis.com/storage/v1/b/x", &[]).1, Credentials::NodeGoogle);
    assert_eq!(check("file:///srv/x.bin", &[]).getter, Getter::File(PathBuf::from("/srv/x.bin")));
}

#[test]
fn errors_name_options_without_their_values() {
    let source = "s3::https://user:s3cret@h/b/x?aws_access_key_secret=s3cret";
    let error = Plan::of(&artifact(source, &[("aws_secret_access_key", "s3cret")])).expect_err("refused");
    let known = "aws_access_key_id, aws_access_key_secret, aws_access_token, region, version";
    let reason = format!("unknown option `aws_secret_access_key` for s3::; use {known}");
    assert_eq!(error.to_string(), format!("invalid artifact source `s3::https://h/b/x`: {reason}"));
}

#[test]
fn unsupported_or_invalid_sources_are_reported() {
    check_refused("gcs::https://h/x", &[], "expected gcs::https://www.googleapis.com/storage/v1/");
    check_refused("hg::https://h/x", &[], "hg:: is not supported");
    check_refused("s3::https://h/", &[], "has no bucket");
    check_refused("s3::https://h/b/dir/", &[("version", "1")], "neither a checksum nor a version");
    check_refused("s3::https://h/b/x", &[("aws_access_token", "t")], "must be set together");
    check_refused("git@h:a", &[("sshkey", "-----BEGIN")], "invalid sshkey");
    check_refused("git@h:a", &[("archive", "zip")], "cannot be unpacked");
    check_refused("https://h/x", &[("checksum", "file:git@h:a")], "URL of a plain file");
    check_refused("s3::https://h/b/x", &[("aws_access_key_id", "a")], "must be set together");
    check_refused("ftp://h/x", &[], "ftp:// is not supported");
    check_refused("app.tar.gz", &[], "begin it with https://");
    check_refused("https://h/x", &[("archive", "rar")], "is not supported");
    check_refused("https://h/x", &[("checksum", "sha256:12")], "64 hexadecimal digits");
    check_refused("https://h/x", &[("checksum", "crc:12")], "checksum type `crc` is not supported");
    check_refused("https://h/x.zip//../..", &[], "remove `..`");
    check_refused("https://h/", &[], "filename");
    check_refused("git::https://h/r?ref=--upload-pack=x", &[], "dash");
    check_refused("git::file:///r", &[], "https, http or ssh");
    let mut wrong = artifact("https://h/x", &[]);
    wrong.destination = "../x".to_owned();
    assert!(Plan::of(&wrong).unwrap_err().to_string().contains("destination"));
    wrong.destination = "/etc".to_owned();
    assert!(Plan::of(&wrong).unwrap_err().to_string().contains("absolute"));
}

#[test]
fn what_is_known_at_submission_is_checked() {
    let problem = |source: &str, options| super::check(&artifact(source, options)).err().map(|error| error.reason);
    assert_eq!(problem("hg::https://h/${A}", &[]), Some(SourceProblem::UnsupportedGetter("hg".to_owned())));
    assert_eq!(problem("ftp://${A}/a", &[]), Some(SourceProblem::UnsupportedScheme("ftp".to_owned())));
    assert_eq!(problem("h/a.tgz", &[]), Some(SourceProblem::NoScheme));
    assert_eq!(
        problem("https://h/a", &[("checksum", "12"), ("filename", "${A}")]),
        Some(SourceProblem::ChecksumLength)
    );
    assert_eq!(
        problem("s3::https://h/b/k", &[("aws_profile", "${A}")]),
        Some(SourceProblem::S3Option("aws_profile".to_owned()))
    );
    for (source, options) in [
        ("${URL}", &[][..]),
        ("${SCHEME}://h/a", &[]),
        ("https://h/a?checksum=${SUM}", &[]),
        ("https://h/${FILE}", &[("checksum", "sha256:${SUM}"), ("archive", "${KIND}")]),
        ("git::${REPO}", &[("depth", "${DEPTH}"), ("sshkey", "${KEY}")]),
        ("s3::https://h/${PATH}", &[]),
    ] {
        assert_eq!(problem(source, options), None, "{source}");
    }
}
