//! The admin token, which a caller of the admin API needs to change anything or to see clients.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use crate::files::SECRET_BYTES;
use crate::state_directory;

/// The shortest admin token.
const TOKEN_BYTES_MIN: usize = 16;
/// The name of the generated file in the state directory.
const FILE_NAME: &str = "admin-token";
/// The state directories of root, and of the systemd unit that Gabion ships.
const SERVICE_DIRECTORIES: [&str; 2] = ["/var/lib/gabion", "/var/lib/gabiond"];

/// The bearer token of the admin API.
#[derive(Clone, Hash)]
pub struct AdminToken {
    text: String,
    is_generated: bool,
}

impl AdminToken {
    /// Takes the first line of a token file.
    pub(crate) fn parse(content: &[u8]) -> Result<Self, String> {
        let mut lines = content.trim_ascii().split(|byte| *byte == b'\n');
        let token = lines.next().unwrap_or_default().trim_ascii();
        if token.len() < TOKEN_BYTES_MIN || !token.iter().all(u8::is_ascii_graphic) {
            return Err(format!(
                "one line of at least {TOKEN_BYTES_MIN} visible characters is expected, as \
                 `openssl rand -hex 32`"
            ));
        }
        Ok(Self {
            text: String::from_utf8_lossy(token).into_owned(),
            is_generated: false,
        })
    }

    /// Compares in constant time.
    pub fn is(&self, given: &[u8]) -> bool {
        self.text.as_bytes().ct_eq(given).into()
    }

    /// The token itself, for a request to its member. Never log it.
    pub fn secret(&self) -> &str {
        &self.text
    }

    /// A public hash, by which a command recognises the member of a generated token. A configured
    /// token has none, because an operator may have chosen a text that could be guessed from it.
    pub fn id(&self) -> Option<String> {
        self.is_generated
            .then(|| hex(&Sha256::digest(&self.text)[..16]))
    }
}

impl std::fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdminToken(..)")
    }
}

/// The private file with the token that a member generates if its configuration names none. All
/// members of one user share it, so the user's commands need not know which member they call.
#[derive(Clone, Debug)]
pub struct GeneratedFile {
    directory: PathBuf,
}

impl GeneratedFile {
    /// The file in this process's state directory.
    pub fn of_this_user() -> Self {
        let directory = state_directory::path();
        Self { directory }
    }

    /// Where the file is, whether or not it exists.
    pub fn path(&self) -> PathBuf {
        self.directory.join(FILE_NAME)
    }

    /// The generated token with this [id](AdminToken::id), if this user can read it: the user's
    /// own, or that of a system service.
    pub fn find(id: &str) -> Option<AdminToken> {
        let services = SERVICE_DIRECTORIES.map(|directory| Self {
            directory: directory.into(),
        });
        let files = std::iter::once(Self::of_this_user()).chain(services);
        files
            .filter_map(|file| Self::token_in(file.open().ok()?).ok())
            .find(|token| token.id().as_deref() == Some(id))
    }

    fn open(&self) -> io::Result<File> {
        // Whoever owns the directory could put a link or a pipe there.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(rustix::fs::open(self.path(), flags, Mode::empty())?.into())
    }

    /// Reads the token, unless another user could have chosen it or could read it.
    fn read(&self) -> io::Result<AdminToken> {
        let file = self.open()?;
        let metadata = file.metadata()?;
        let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
        // The group's bits are not tested, because Kubernetes sets them on a volume's files.
        if !is_own || metadata.mode() & 0o006 != 0 {
            return Err(io::Error::other(
                "other users have access to the file, so delete it",
            ));
        }
        Self::token_in(file)
    }

    fn token_in(file: File) -> io::Result<AdminToken> {
        let mut content = Vec::new();
        file.take(SECRET_BYTES).read_to_end(&mut content)?;
        let mut token = AdminToken::parse(&content)
            .map_err(|_| io::Error::other("the file holds no token, so delete it"))?;
        token.is_generated = true;
        Ok(token)
    }

    /// Reads the token, and first generates one if the file does not exist.
    ///
    /// # Errors
    /// A message for the log. `setting` is the adapter's name for a configured token file.
    pub fn read_or_generate(&self, setting: &str) -> Result<AdminToken, String> {
        let token = match self.read() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.generate().and_then(|()| self.read())
            }
            existing => existing,
        };
        token.map_err(|error| {
            format!(
                "no admin token can be kept in {}: {error}. The admin API refuses every change, \
                 and shows no client's name. Set {setting}, or name a writable directory in the \
                 variable STATE_DIRECTORY",
                self.path().display()
            )
        })
    }

    /// Writes a draft and links it into place. A link never replaces a file, so members that start
    /// together all get the first member's token, and none reads half of it.
    fn generate(&self) -> io::Result<()> {
        state_directory::create(&self.directory)?;
        let draft = format!(".{FILE_NAME}-{}", random_hex::<8>()?);
        let draft = self.directory.join(draft);
        let linked = write_draft(&draft).and_then(|()| fs::hard_link(&draft, self.path()));
        let _ = fs::remove_file(&draft); // it may not have been created
        match linked {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }
}

fn write_draft(draft: &Path) -> io::Result<()> {
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(draft)?;
    writeln!(file, "{}", random_hex::<32>()?)?;
    file.sync_all()
}

fn random_hex<const BYTES: usize>() -> io::Result<String> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(hex(&bytes))
}

fn hex(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::sync::Barrier;

    use super::*;

    fn file_in(directory: &Path) -> GeneratedFile {
        let directory = directory.join("state");
        GeneratedFile { directory }
    }

    #[test]
    fn members_that_start_together_share_one_private_token() {
        let scratch = tempfile::tempdir().unwrap();
        let file = file_in(scratch.path());
        let start = Barrier::new(8);
        let generate = || {
            start.wait();
            file.read_or_generate("").unwrap()
        };
        let tokens = std::thread::scope(|scope| {
            let threads = [(); 8].map(|()| scope.spawn(generate));
            threads.map(|thread| thread.join().unwrap())
        });
        let stored = fs::read_to_string(file.path()).unwrap();
        assert_eq!(stored.len(), 65);
        assert!(tokens.iter().all(|token| token.secret() == stored.trim()));
        assert_eq!(fs::metadata(file.path()).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&file.directory).unwrap().count(), 1);
    }

    #[test]
    fn a_file_that_is_not_a_private_token_is_neither_used_nor_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        let file = file_in(scratch.path());
        let error = || file.read_or_generate("the_setting").unwrap_err();
        let secret = file.read_or_generate("").unwrap().text;

        let elsewhere = scratch.path().join("elsewhere");
        fs::rename(file.path(), &elsewhere).unwrap();
        symlink(&elsewhere, file.path()).unwrap();
        assert!(error().contains("Set the_setting"));

        fs::rename(&elsewhere, file.path()).unwrap();
        fs::set_permissions(file.path(), fs::Permissions::from_mode(0o644)).unwrap();
        assert!(error().contains("other users have access") && !error().contains(&secret));

        fs::set_permissions(file.path(), fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(file.path(), "").unwrap();
        assert!(error().contains("holds no token"));
    }

    #[test]
    fn only_a_generated_token_has_an_id() {
        let mut token = AdminToken::parse(b"0123456789abcdef\n").unwrap();
        assert_eq!(token.id(), None);
        token.is_generated = true;
        // The start of what `sha256sum` prints.
        assert_eq!(token.id().unwrap(), "9f9f5111f7b27a781f1f1ddde5ebc2dd");
    }
}
