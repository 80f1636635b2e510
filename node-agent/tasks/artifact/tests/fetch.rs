//! Fetches artifacts from a local server into a directory that represents a task's.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test, with helpers outside of its test functions")]

use artifact::{ArtifactError, Placed, Policy, Request, fetch};
use model::{Artifact, ArtifactMode};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

/// The time of all entries of archives: 2001-09-09 01:46:40 UTC.
const MODIFIED: u64 = 1_000_000_000;

struct Bench {
    dir: tempfile::TempDir,
    address: String,
    policy: Policy,
}

/// Serves files by path until the test process ends. `/hop<n>` redirects, `/secret` requires a header, `/echo` returns
/// the request's head, and `/signed/` requires a signature. A name with a query comes before one without.
fn serve(files: BTreeMap<String, Vec<u8>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let own = address.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let files = files.clone();
            let own = own.clone();
            std::thread::spawn(move || answer(stream, &files, &own));
        }
    });
    address
}

fn answer(mut stream: std::net::TcpStream, files: &BTreeMap<String, Vec<u8>>, own: &str) {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") && stream.read(&mut byte).is_ok_and(|count| count > 0) {
        head.push(byte[0]);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let target = head.split(' ').nth(1).unwrap_or("/");
    let path = target.split('?').next().unwrap_or("/").to_owned();
    let hop = path.strip_prefix("/hop").and_then(|number| number.parse::<u32>().ok());
    let reply = match (hop, files.get(target).or(files.get(&path))) {
        (Some(0), _) => {
            format!("HTTP/1.1 302 Found\r\nLocation: http://{own}/app\r\nContent-Length: 0\r\n\r\n").into_bytes()
        }
        (Some(left), _) => {
            format!("HTTP/1.1 302 Found\r\nLocation: /hop{}\r\nContent-Length: 0\r\n\r\n", left - 1).into_bytes()
        }
        (None, _) if path == "/relative/a" => {
            b"HTTP/1.1 302 Found\r\nLocation: ../echo?from=http://x/a b\r\nContent-Length: 0\r\n\r\n".to_vec()
        }
        (None, _) if path.ends_with("/echo") => {
            format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{head}", head.len()).into_bytes()
        }
        (None, _)
            if path == "/secret" && !head.contains("x-token: t")
                || path.starts_with("/signed/") && !head.contains("Credential=AKID/") =>
        {
            b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n".to_vec()
        }
        (None, _) if path == "/cut" => b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf".to_vec(),
        (None, Some(body)) => {
            let mut reply = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()).into_bytes();
            reply.extend_from_slice(body);
            reply
        }
        (None, None) => b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".to_vec(),
    };
    // Without this header, git sends its next request on the connection while that is being closed.
    let (status_line, rest) = reply.split_at(reply.iter().position(|byte| *byte == b'\n').unwrap() + 1);
    let _ = stream.write_all(&[status_line, b"Connection: close\r\n", rest].concat());
}

impl Bench {
    fn new(files: &[(&str, Vec<u8>)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("task/local")).unwrap();
        let address = serve(files.iter().map(|(path, body)| ((*path).to_owned(), body.clone())).collect());
        Self { dir, address, policy: Policy::default() }
    }

    fn artifact(&self, path: &str) -> Artifact {
        let source = if path.contains("://") { path.to_owned() } else { format!("http://{}{path}", self.address) };
        Artifact { source, ..fixtures::artifact() }
    }

    async fn fetch(&self, artifact: &Artifact) -> Result<Placed, ArtifactError> {
        let task_dir = self.dir.path().join("task");
        let staging = self.dir.path().join("staging");
        let task_dir = &task_dir;
        let staging = &staging;
        let policy = &self.policy;
        let request =
            Request { artifact, task_dir, staging, prefetched: None, reserved_names: &[], owner: None, policy };
        let placed = fetch(request).await;
        assert!(!staging.exists(), "staging is left behind");
        placed
    }

    async fn check_refused(&self, artifact: &Artifact, reason: &str) {
        let error = self.fetch(artifact).await.expect_err(reason);
        let text = std::iter::successors(std::error::Error::source(&error), |cause| cause.source())
            .fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
        assert!(text.contains(reason), "{text}");
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.dir.path().join("task").join(path))
            .unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    fn meta(&self, path: &str) -> std::fs::Metadata {
        self.dir.path().join("task").join(path).symlink_metadata().unwrap()
    }

    fn is_empty(&self) -> bool {
        std::fs::read_dir(self.dir.path().join("task/local")).unwrap().next().is_none()
    }
}

enum Entry<'a> {
    File(&'a str, &'a str, u32),
    Directory(&'a str, u32),
    Link(&'a str, &'a str),
    HardLink(&'a str, &'a str),
    Other(&'a str, tar::EntryType),
    /// The long name of the next entry.
    LongName(&'a str),
}

fn tar_of(entries: &[Entry<'_>]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for entry in entries {
        let mut header = tar::Header::new_gnu();
        let (name, content) = match entry {
            Entry::File(name, content, mode) => {
                header.set_mode(*mode);
                (*name, *content)
            }
            Entry::Directory(name, mode) => {
                header.set_entry_type(tar::EntryType::Directory);
                header.set_mode(*mode);
                (*name, "")
            }
            Entry::Link(name, target) | Entry::HardLink(name, target) => {
                let is_hard = matches!(entry, Entry::HardLink(..));
                header.set_entry_type(if is_hard { tar::EntryType::Link } else { tar::EntryType::Symlink });
                header.set_mode(0o777);
                header.as_gnu_mut().unwrap().linkname[..target.len()].copy_from_slice(target.as_bytes());
                (*name, "")
            }
            Entry::Other(name, kind) => {
                header.set_entry_type(*kind);
                header.set_mode(0o644);
                header.as_gnu_mut().unwrap().linkname[..5].copy_from_slice(b"plain");
                (*name, "")
            }
            Entry::LongName(name) => {
                header.set_entry_type(tar::EntryType::GNULongName);
                ("././@LongLink", *name)
            }
        };
        header.set_mtime(MODIFIED);
        header.set_size(content.len() as u64);
        // Written directly, because the builder refuses names like `../x`.
        header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_cksum();
        tar.append(&header, content.as_bytes()).unwrap();
    }
    tar.into_inner().unwrap()
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    out.write_all(plain).unwrap();
    out.finish().unwrap()
}

fn compressed(tool: &str, plain: &[u8]) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, plain).unwrap();
    std::process::Command::new(tool).arg("-c").stdin(file.reopen().unwrap()).output().expect(tool).stdout
}

fn zip_of(entries: &[(&str, &str, u32)]) -> Vec<u8> {
    let mut zip = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    for (name, content, mode) in entries {
        let options = zip::write::SimpleFileOptions::default().unix_permissions(*mode);
        let options = options.last_modified_time(zip::DateTime::from_date_and_time(2001, 9, 9, 1, 46, 40).unwrap());
        zip.start_file(*name, options).unwrap();
        zip.write_all(content.as_bytes()).unwrap();
    }
    zip.finish().unwrap().into_inner()
}

/// Adds the set-user-ID bit, which the ZIP writer omits.
fn with_setuid(mut zip: Vec<u8>) -> Vec<u8> {
    let plain = (0o100_755u32 << 16).to_le_bytes();
    let at = zip.windows(4).rposition(|window| window == plain).expect("the central directory has the mode");
    zip[at..at + 4].copy_from_slice(&(0o104_755u32 << 16).to_le_bytes());
    zip
}

#[tokio::test]
async fn files_and_archives_arrive_whole() {
    let tree = [
        Entry::Directory("pkg", 0o2775),
        Entry::File("pkg/bin/app", "run", 0o755),
        Entry::File("pkg/etc/conf", "c", 0o640),
        Entry::Link("pkg/app", "bin/app"),
    ];
    let tar = tar_of(&tree);
    let bench = Bench::new(&[
        ("/app", b"#!/bin/sh\n".to_vec()),
        ("/a.tar", tar.clone()),
        ("/a.tgz", gzip(&tar)),
        ("/a.zip", zip_of(&[("z/app", "zipped", 0o755), ("z/plain", "p", 0o600)])),
        ("/one.txt.gz", gzip(b"one")),
        ("/secret", b"s".to_vec()),
    ]);
    let placed = bench.fetch(&bench.artifact("/hop3")).await.unwrap();
    assert_eq!(placed, Placed { files: 1, bytes: 10 });
    let mode =
        |path: &str| std::fs::metadata(bench.dir.path().join("task").join(path)).unwrap().permissions().mode() & 0o777;
    assert_eq!((bench.read("local/hop3").as_str(), mode("local/hop3")), ("#!/bin/sh\n", 0o755));
    for path in ["/a.tar", "/a.tgz"] {
        assert_eq!(bench.fetch(&bench.artifact(path)).await.unwrap().files, 3, "{path}");
        assert_eq!(
            (bench.read("local/pkg/app").as_str(), mode("local/pkg/bin/app"), mode("local/pkg/etc/conf")),
            ("run", 0o755, 0o640)
        );
    }
    bench.fetch(&bench.artifact("/a.tgz//pkg/etc")).await.unwrap();
    assert_eq!(bench.read("local/conf"), "c");
    bench.fetch(&bench.artifact("/a.zip")).await.unwrap();
    assert_eq!((bench.read("local/z/app").as_str(), mode("local/z/plain")), ("zipped", 0o600));
    let one = Artifact {
        destination: "local/deep/er/name".to_owned(),
        mode: ArtifactMode::File,
        ..bench.artifact("/one.txt.gz")
    };
    bench.fetch(&one).await.unwrap();
    assert_eq!(bench.read("local/deep/er/name"), "one");
    bench.check_refused(&bench.artifact("/secret"), "HTTP status 403").await;
    let headers = BTreeMap::from([("x-token".to_owned(), "t".to_owned())]);
    bench.fetch(&Artifact { headers, ..bench.artifact("/secret") }).await.unwrap();
    assert_eq!(bench.read("local/secret"), "s");
}

#[tokio::test]
async fn a_checksum_decides_before_anything_is_placed() {
    let bench = Bench::new(&[("/app", b"abc".to_vec())]);
    let with =
        |sum: &str| Artifact { options: [("checksum".to_owned(), sum.to_owned())].into(), ..bench.artifact("/app") };
    bench.check_refused(&with("md5:00000000000000000000000000000000"), "got 900150983cd24fb0d6963f7d28e17f72").await;
    assert!(bench.is_empty());
    for sum in [
        "md5:900150983cd24fb0d6963f7d28e17f72",
        "sha1:a9993e364706816aba3e25717850c26c9cd0d89d",
        "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
        "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
    ] {
        bench.fetch(&with(sum)).await.unwrap();
    }
}

#[tokio::test]
async fn what_would_reach_out_of_the_archive_is_refused_by_name() {
    let cases: Vec<(&str, Vec<u8>, &str)> = vec![
        ("/up.tar", tar_of(&[Entry::File("../evil", "x", 0o644)]), "archive entry `../evil` escapes the archive"),
        ("/abs.tar", tar_of(&[Entry::File("/etc/evil", "x", 0o644)]), "absolute"),
        ("/link-abs.tar", tar_of(&[Entry::Link("l", "/etc")]), "link to an absolute path"),
        ("/link-up.tar", tar_of(&[Entry::Link("a/l", "../../x")]), "escapes the archive"),
        ("/link-mid.tar", tar_of(&[Entry::Link("a/b/l", "c/../../../x")]), "`..` after a name"),
        ("/through.tar", tar_of(&[Entry::Link("l", "d"), Entry::File("l/x", "x", 0o644)]), "File exists"),
        ("/hard-abs.tar", tar_of(&[Entry::HardLink("h", "/etc/passwd")]), "archive entry `h` is a hard link"),
        ("/hard-up.tar", tar_of(&[Entry::HardLink("h", "../download")]), "is a hard link"),
        ("/hard-via.tar", tar_of(&[Entry::Link("l", "."), Entry::HardLink("h", "l/x")]), "is a hard link"),
        ("/hard-link.tar", tar_of(&[Entry::Link("a/l", ".."), Entry::HardLink("h", "a/l")]), "escapes"),
        ("/over-dir.tar", tar_of(&[Entry::Link("d/l", ".."), Entry::Link("d", ".")]), "File exists"),
        ("/dev.tar", tar_of(&[Entry::Other("d", tar::EntryType::Block)]), "is a device"),
        ("/fifo.tar", tar_of(&[Entry::Other("f", tar::EntryType::Fifo)]), "is a pipe"),
        ("/suid.tar", tar_of(&[Entry::File("s", "x", 0o4755)]), "setuid"),
        ("/up.zip", zip_of(&[("../evil", "x", 0o644)]), "escapes"),
        ("/suid.zip", with_setuid(zip_of(&[("s", "x", 0o755)])), "setuid"),
        ("/broken.tgz", b"not gzip".to_vec(), "failed to read the archive"),
        ("/broken.zip", b"not zip".to_vec(), "failed to read the archive"),
    ];
    let files: Vec<(&str, Vec<u8>)> = cases.iter().map(|(path, body, _)| (*path, body.clone())).collect();
    let bench = Bench::new(&files);
    for (path, _, reason) in &cases {
        bench.check_refused(&bench.artifact(path), reason).await;
        assert!(bench.is_empty(), "{path} left something");
    }
}

#[tokio::test]
#[ignore = "needs bzip2, xz, zstd"]
async fn archive_bombs_and_endless_responses_are_bounded() {
    let many: Vec<String> = (0..50).map(|number| format!("f{number}")).collect();
    let entries: Vec<Entry<'_>> = many.iter().map(|name| Entry::File(name, "", 0o644)).collect();
    let mut bench = Bench::new(&[
        ("/bomb.gz", gzip(&vec![0; 4 << 20])),
        ("/bomb.zip", zip_of(&[("big", &"0".repeat(4 << 20), 0o644)])),
        ("/bomb.bz2", compressed("bzip2", &vec![0; 4 << 20])),
        ("/bomb.xz", compressed("xz", &vec![0; 4 << 20])),
        ("/bomb.zst", compressed("zstd", &vec![0; 4 << 20])),
        ("/many.tar", tar_of(&entries)),
        ("/name.tgz", gzip(&tar_of(&[Entry::LongName(&"x".repeat(2 << 20)), Entry::File("x", "", 0o644)]))),
        ("/large", vec![0; 2 << 20]),
    ]);
    bench.policy = Policy {
        bytes_max: 1 << 20,
        unpacked_bytes_max: 1 << 20,
        files_max: 20,
        time_max: Duration::from_secs(20),
        ..Policy::default()
    };
    for path in ["/bomb.gz", "/bomb.zip", "/bomb.bz2", "/bomb.xz", "/bomb.zst"] {
        bench.check_refused(&bench.artifact(path), "the unpacked content is larger than 1048576").await;
    }
    bench.check_refused(&bench.artifact("/many.tar"), "more than 20 entries").await;
    bench.check_refused(&bench.artifact("/name.tgz"), "more than 1 MiB of metadata before an entry").await;
    bench.check_refused(&bench.artifact("/large"), "the download is larger than 1048576").await;
    bench.check_refused(&bench.artifact("/hop20"), "more than 10 times").await;
    bench.check_refused(&bench.artifact("/none"), "HTTP status 404").await;
    assert!(!bench.fetch(&bench.artifact("/none")).await.unwrap_err().is_final(), "it may be published soon");
    bench.check_refused(&bench.artifact("/cut"), "failed to read the response").await;
    bench.check_refused(&bench.artifact("http://127.0.0.1:1/x"), "failed to connect").await;
    assert!(bench.is_empty());
}

#[tokio::test]
async fn planted_links_are_not_followed() {
    let bench = Bench::new(&[("/app", b"new".to_vec()), ("/a.tar", tar_of(&[Entry::File("d/x", "new", 0o644)]))]);
    let outside = bench.dir.path().join("outside");
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("app"), "old").unwrap();
    let local = bench.dir.path().join("task/local");
    symlink(&outside, local.join("out")).unwrap();
    symlink(&outside, local.join("d")).unwrap();
    symlink(outside.join("app"), local.join("app")).unwrap();
    let out = Artifact { destination: "local/out".to_owned(), ..bench.artifact("/app") };
    bench.check_refused(&out, "is a link, which is not followed").await;
    bench.check_refused(&bench.artifact("/a.tar"), "is a link, which is not followed").await;
    // A link in place of the file is replaced, not followed.
    bench.fetch(&bench.artifact("/app")).await.unwrap();
    assert_eq!(bench.read("local/app"), "new");
    assert_eq!(std::fs::read_to_string(outside.join("app")).unwrap(), "old");
    assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 1);
}

#[tokio::test]
async fn files_of_the_node_only_from_where_its_owner_allows() {
    let mut bench = Bench::new(&[]);
    let store = bench.dir.path().join("store");
    std::fs::create_dir(&store).unwrap();
    std::fs::write(store.join("x"), "mine").unwrap();
    symlink("/etc/passwd", store.join("link")).unwrap();
    let source = |name: &str| format!("file://{}", store.join(name).display());
    bench.check_refused(&bench.artifact(&source("x")), "the path is not allowed on this node").await;
    bench.policy.file_roots = vec![store.clone()];
    bench.check_refused(&bench.artifact(&source("link")), "the path is not allowed on this node").await;
    bench.check_refused(&bench.artifact(&source("../task/none")), "No such file or directory").await;
    bench.fetch(&bench.artifact(&source("x"))).await.unwrap();
    assert_eq!(bench.read("local/x"), "mine");
}

#[tokio::test]
#[ignore = "needs git"]
async fn missing_repository_reports_the_git_error() {
    let bench = Bench::new(&[]);
    let artifact = bench.artifact(&format!("git::http://{}/none.git", bench.address));
    bench.check_refused(&artifact, "git").await;
    assert!(Path::new(&bench.dir.path().join("task/local")).exists() && bench.is_empty());
}

/// A repository as plain files below `/r.git`, which Git can read from a simple web server, and its
/// first commit.
fn repository(dir: &Path) -> (Vec<(String, Vec<u8>)>, String) {
    let git = |words: &[&str]| git_in(dir, words);
    git(&["init", "--quiet"]);
    let commit = |content: &str| {
        std::fs::write(dir.join("file"), content).unwrap();
        git(&["add", "."]);
        git(&["commit", "--quiet", "-m", "x"]);
        git(&["rev-parse", "HEAD"])
    };
    let first = commit("first");
    commit("second");
    git(&["update-server-info"]);
    (files_below(&dir.join(".git"), "/r.git"), first)
}

fn git_in(dir: &Path, words: &[&str]) -> String {
    let mut git = std::process::Command::new("git");
    git.env("GIT_CONFIG_GLOBAL", "/dev/null").arg("-C").arg(dir).args(["-c", "user.name=t", "-c", "user.email=t"]);
    let done = git.args(words).output().unwrap();
    assert!(done.status.success(), "{words:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap().trim().to_owned()
}

/// As [`repository`], below `name`, with `docs/readme` and a submodule `lib`.
fn repository_with_submodule(name: &str, url: &str, commit: &str) -> (Vec<(String, Vec<u8>)>, String) {
    let dir = tempfile::tempdir().unwrap();
    let git = |words: &[&str]| git_in(dir.path(), words);
    git(&["init", "--quiet"]);
    std::fs::create_dir(dir.path().join("docs")).unwrap();
    std::fs::write(dir.path().join("docs/readme"), name).unwrap();
    std::fs::write(dir.path().join(".gitmodules"), format!("[submodule \"x\"]\npath = lib\nurl = {url}\n")).unwrap();
    git(&["add", "."]);
    git(&["update-index", "--add", "--cacheinfo", &format!("160000,{commit},lib")]);
    git(&["commit", "--quiet", "-m", "x"]);
    git(&["update-server-info"]);
    (files_below(&dir.path().join(".git"), name), git(&["rev-parse", "HEAD"]))
}

fn files_below(dir: &Path, name: &str) -> Vec<(String, Vec<u8>)> {
    let one = |entry: std::io::Result<std::fs::DirEntry>| {
        let path = entry.unwrap().path();
        let name = format!("{name}/{}", path.file_name().unwrap().to_str().unwrap());
        if path.is_dir() { files_below(&path, &name) } else { vec![(name, std::fs::read(&path).unwrap())] }
    };
    std::fs::read_dir(dir).unwrap().flat_map(one).collect()
}

#[tokio::test]
#[ignore = "needs git"]
async fn a_commit_is_found_by_the_beginning_of_its_hash() {
    let dir = tempfile::tempdir().unwrap();
    let (files, first) = repository(dir.path());
    let files: Vec<_> = files.iter().map(|(path, content)| (path.as_str(), content.clone())).collect();
    let bench = Bench::new(&files);
    let source = |reference: &str| format!("git::http://{}/r.git?depth=1&ref={reference}", bench.address);
    let short = bench.artifact(&source(&first[..8]));
    let unknown = bench.artifact(&source("ffffffff"));
    bench.fetch(&short).await.unwrap();
    assert_eq!(bench.read("local/file"), "first");
    bench.check_refused(&unknown, "git: ").await;
}

#[tokio::test]
#[ignore = "needs git"]
async fn submodules_are_fetched_at_their_commits() {
    let dir = tempfile::tempdir().unwrap();
    let (inner, first) = repository(dir.path());
    let (middle, commit) = repository_with_submodule("/middle.git", "../r.git", &first);
    let (top, _) = repository_with_submodule("/top.git", "../middle.git", &commit);
    let (missing, _) = repository_with_submodule("/missing.git", "../none.git", &first);
    let (local, _) = repository_with_submodule("/local.git", dir.path().to_str().unwrap(), &first);
    let files = [inner, middle, top, missing, local].concat();
    let bench = Bench::new(&files.iter().map(|(path, content)| (path.as_str(), content.clone())).collect::<Vec<_>>());
    let source = |path: &str| bench.artifact(&format!("git::http://{}/{path}", bench.address));
    bench.check_refused(&source("missing.git"), "none.git").await;
    bench.check_refused(&source("local.git"), "submodule `lib` needs an https, http, ssh or relative URL").await;
    assert!(bench.is_empty());
    bench.fetch(&source("missing.git//docs")).await.unwrap();
    assert_eq!(bench.read("local/readme"), "/missing.git");
    bench.fetch(&source("top.git//lib/lib")).await.unwrap();
    assert_eq!(bench.read("local/file"), "first");
    bench.fetch(&source("top.git?sshkey=a2V5")).await.unwrap();
    assert_eq!([bench.read("local/lib/docs/readme"), bench.read("local/lib/lib/file")], ["/middle.git", "first"]);
    assert!(["local/.git", "local/lib/.git"].iter().all(|path| !bench.dir.path().join("task").join(path).exists()));
}

#[tokio::test]
#[ignore = "needs bzip2, xz, zstd"]
async fn every_compression_is_unpacked_and_verified() {
    let tar = tar_of(&[Entry::File("pkg/app", "run", 0o755)]);
    for (tool, ending) in [("bzip2", "bz2"), ("xz", "xz"), ("zstd", "zst")] {
        let packed = compressed(tool, &tar);
        let [whole, short, cut, single] = ["a.tar.", "a.t", "cut.tar.", "one."].map(|name| format!("/{name}{ending}"));
        let bench = Bench::new(&[
            (&whole, packed.clone()),
            (&short, packed.clone()),
            (&cut, packed[..packed.len() - 2].to_vec()),
            (&single, compressed(tool, b"one")),
        ]);
        bench.check_refused(&bench.artifact(&cut), "failed to read the archive").await;
        for path in [whole, short, single] {
            assert_eq!(bench.fetch(&bench.artifact(&path)).await.unwrap().files, 1, "{path}");
        }
        assert_eq!([bench.read("local/pkg/app"), bench.read("local/one")], ["run", "one"]);
    }
}

#[tokio::test]
async fn hard_links_repeated_names_modes_and_times_are_as_tar_has_them() {
    let tar = tar_of(&[
        Entry::File("d/a", "old", 0o644),
        Entry::HardLink("d/b", "./d/a"),
        Entry::HardLink("d/c", "d/b"),
        Entry::HardLink("d/c", "d/c"),
        Entry::File("d/a", "new", 0o600),
        Entry::Link("d/was-link", "b"),
        Entry::File("d/was-link", "file", 0o644),
        Entry::File("d/was-file", "file", 0o644),
        Entry::Link("d/was-file", "a"),
        Entry::Directory("d", 0o750),
        Entry::Directory("open/closed", 0o700),
    ]);
    let bench = Bench::new(&[("/a.tar", tar), ("/a.zip", zip_of(&[("zipped", "z", 0o644)]))]);
    bench.fetch(&bench.artifact("/a.tar")).await.unwrap();
    bench.fetch(&bench.artifact("/a.zip")).await.unwrap();
    let contents = ["a", "b", "c", "was-link", "was-file"].map(|name| bench.read(&format!("local/d/{name}")));
    assert_eq!(contents, ["new", "old", "old", "file", "new"]);
    assert_eq!(bench.meta("local/d/b").ino(), bench.meta("local/d/c").ino());
    let modes = ["local/d", "local/open", "local/open/closed"].map(|path| bench.meta(path).mode() & 0o777);
    assert_eq!(modes, [0o750, 0o755, 0o700]);
    for path in ["local/d", "local/d/a", "local/zipped"] {
        assert_eq!(bench.meta(path).mtime().cast_unsigned(), MODIFIED, "{path}");
    }
}

#[tokio::test]
async fn a_glob_selects_exactly_one_entry() {
    let tar = tar_of(&[Entry::File("app-1.2/bin/app", "run", 0o755), Entry::File("app-1.2/readme", "text", 0o644)]);
    let bench = Bench::new(&[("/a.tar", tar)]);
    bench.check_refused(&bench.artifact("/a.tar//*/*"), "matches 2 entries").await;
    bench.check_refused(&bench.artifact("/a.tar//x*"), "`x*` not found").await;
    bench.check_refused(&bench.artifact("/a.tar//[a"), "invalid glob").await;
    bench.fetch(&bench.artifact("/a.tar//*")).await.unwrap();
    bench.fetch(&bench.artifact("/a.tar//app-*/bin")).await.unwrap();
    assert_eq!([bench.read("local/readme"), bench.read("local/app")], ["text", "run"]);
}

#[tokio::test]
async fn requests_are_escaped_and_a_jobs_headers_replace_ours() {
    let bench = Bench::new(&[("/my%20app", b"spaced".to_vec())]);
    bench.fetch(&bench.artifact("/my app")).await.unwrap();
    assert_eq!(bench.read("local/my app"), "spaced");
    let headers = BTreeMap::from([("User-Agent".to_owned(), "mine".to_owned())]);
    bench.fetch(&Artifact { headers, ..bench.artifact("/relative/a") }).await.unwrap();
    let head = bench.read("local/a");
    assert!(head.starts_with("GET /echo?from=http://x/a%20b "), "{head}");
    assert_eq!(head.lines().filter(|line| line.starts_with("user-agent")).collect::<Vec<_>>(), ["user-agent: mine"]);
}

#[tokio::test]
#[ignore = "needs git"]
async fn downloads_and_clones_go_through_the_proxy() {
    let dir = tempfile::tempdir().unwrap();
    let files = repository(dir.path()).0.into_iter().map(|(path, body)| (format!("http://origin.invalid{path}"), body));
    let mut bench = Bench::new(&[]);
    bench.policy.proxies.http = format!("http://me:pw@{}", serve(files.collect()));
    bench.fetch(&bench.artifact("http://origin.invalid/echo")).await.unwrap();
    let head = bench.read("local/echo");
    assert!(head.starts_with("GET http://origin.invalid/echo "), "{head}");
    assert!(head.contains("proxy-authorization: Basic bWU6cHc=\r\n"), "{head}");
    bench.fetch(&bench.artifact("git::http://origin.invalid/r.git")).await.unwrap();
    assert_eq!(bench.read("local/file"), "second");
    bench.fetch(&bench.artifact("/echo")).await.unwrap();
    assert!(!bench.read("local/echo").contains("proxy-authorization"), "loopback is reached directly");
}

#[tokio::test]
async fn a_checksum_file_decides_like_a_checksum() {
    let sums = b"900150983cd24fb0d6963f7d28e17f72  app\n900150983cd24fb0d6963f7d28e17f72  changed\n";
    let bench = Bench::new(&[("/SUMS", sums.to_vec()), ("/app", b"abc".to_vec()), ("/changed", b"abd".to_vec())]);
    let with_sums =
        |path: &str| bench.artifact(&format!("http://{0}{path}?checksum=file:http://{0}/SUMS", bench.address));
    bench.check_refused(&with_sums("/changed"), "checksum mismatch").await;
    bench.check_refused(&with_sums("/other"), "has no entry for").await;
    assert!(bench.is_empty());
    bench.fetch(&with_sums("/app")).await.unwrap();
    assert_eq!(bench.read("local/app"), "abc");
}

fn s3_page(keys: &[&str], next: Option<&str>) -> Vec<u8> {
    let keys: String = keys.iter().map(|key| format!("<Contents><Key>{key}</Key></Contents>")).collect();
    let next = next
        .map(|next| format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{next}</NextContinuationToken>"));
    format!("<ListBucketResult>{keys}{}</ListBucketResult>", next.unwrap_or_default()).into_bytes()
}

#[tokio::test]
async fn directories_of_s3_are_fetched_page_by_page_within_the_limits() {
    let mut bench = Bench::new(&[
        ("/signed/?list-type=2&prefix=d%2F", s3_page(&["d/", "d/a b"], Some("n/1"))),
        ("/signed/?continuation-token=n%2F1&list-type=2&prefix=d%2F", s3_page(&["d/sub/run"], None)),
        ("/signed/?list-type=2&prefix=up%2F", s3_page(&["up/../../x"], None)),
        ("/signed/?list-type=2&prefix=none%2F", s3_page(&[], None)),
        ("/signed/d/a%20b", b"first".to_vec()),
        ("/signed/d/sub/run", b"#!second".to_vec()),
    ]);
    let source = |bench: &Bench, key: &str| {
        let keys = "aws_access_key_id=AKID&aws_access_key_secret=s";
        bench.artifact(&format!("s3::http://{}/signed/{key}?{keys}", bench.address))
    };
    bench.check_refused(&source(&bench, "up"), "escapes").await;
    bench.check_refused(&source(&bench, "none"), "HTTP status 404").await;
    bench.check_refused(&source(&bench, "none/"), "no objects found with prefix").await;
    assert!(bench.is_empty());
    for key in ["d", "d/"] {
        assert_eq!(bench.fetch(&source(&bench, key)).await.unwrap(), Placed { files: 2, bytes: 13 });
    }
    assert_eq!([bench.read("local/a b"), bench.read("local/sub/run")], ["first", "#!second"]);
    assert_eq!(bench.meta("local/sub/run").mode() & 0o777, 0o755);
    bench.policy.bytes_max = 10;
    bench.check_refused(&source(&bench, "d"), "the download is larger than 10 bytes").await;
    bench.policy.files_max = 1;
    bench.check_refused(&source(&bench, "d"), "more than 1 entries").await;
}

#[tokio::test]
async fn objects_and_directories_of_cloud_storage_are_fetched() {
    let bench = Bench::new(&[
        ("/storage/v1/b/b1/o?prefix=d%2F", br#"{"items":[{"name":"d/"}],"nextPageToken":"n"}"#.to_vec()),
        ("/storage/v1/b/b1/o?pageToken=n&prefix=d%2F", br#"{"items":[{"name":"d/sub/a"}]}"#.to_vec()),
        ("/storage/v1/b/b1/o/d%2Fsub%2Fa?alt=media", b"listed".to_vec()),
        ("/storage/v1/b/b1/o/one.gz?alt=media&generation=7", gzip(b"one")),
    ]);
    for key in ["d", "one.gz#7"] {
        bench.fetch(&bench.artifact(&format!("gcs::http://{}/storage/v1/b1/{key}", bench.address))).await.unwrap();
    }
    assert_eq!([bench.read("local/sub/a"), bench.read("local/one")], ["listed", "one"]);
}
