//! Completes a connection string as libpq does, from a service file, the `PG*` variables and the
//! password file.
//!
//! These files and variables belong to the user who runs the CLI, so they are resolved here and sent to the
//! node within the connection string. A node never consults them on its own machine. Settings that suit
//! only an interactive session (`PGAPPNAME`, `PGCONNECT_TIMEOUT`, `PGCLIENTENCODING`) are not forwarded.

use std::{
    io,
    path::{Path, PathBuf},
};

use pgcapture_actors::postgres::{Config, ConfigError, PgError, TypedAddress, password_from_file};

use crate::{Failure, show::output};

/// Connection parameters and their environment variables.
const VARIABLES: [(&str, &str); 25] = [
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("options", "PGOPTIONS"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("gssencmode", "PGGSSENCMODE"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("sslcompression", "PGSSLCOMPRESSION"),
];

/// The directories of the system-wide service file, unless `PGSYSCONFDIR` overrides them.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/etc/postgresql-common", "/etc"];

/// The environment of the user who runs the CLI.
struct UserEnv<'a> {
    variable: &'a dyn Fn(&str) -> Option<String>,
}

/// An error in completing a connection string.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("no service \"{0}\" in {1}")]
    NoService(String, String),
    #[error("cannot read {0}: {1}")]
    Unreadable(String, io::Error),
    #[error("no PostgreSQL server specified: pass --url, or set PGHOST, PGDATABASE or PGSERVICE")]
    Nothing,
}

/// Fills in the parameters that a connection string omits. Explicit parameters take precedence.
pub fn complete(typed: &str) -> Result<String, Failure> {
    let person = UserEnv {
        variable: &|name| std::env::var(name).ok().filter(|value| !value.is_empty()),
    };
    person.complete(typed).map_err(|error| {
        let error_code = &pgcapture_engine::codes::source::BAD_URL;
        Failure {
            // The same exit code as when the node rejects the URL.
            exit: 3,
            code: error_code.code.to_owned(),
            text: error.to_string(),
            next: error_code.next.to_owned(),
        }
    })
}

impl UserEnv<'_> {
    fn complete(&self, typed: &str) -> Result<String, AddressError> {
        let mut address = TypedAddress::read(typed)?;
        let service = address.value("service").map(str::to_owned);
        if let Some(service) = service.or_else(|| self.var("PGSERVICE")) {
            for (name, value) in self.service(&service)? {
                address.add(&name, &value);
            }
        }
        for (name, variable) in VARIABLES {
            if let Some(value) = self.var(variable) {
                address.add(name, &absolute_if_file(name, value));
            }
        }
        if typed.trim().is_empty()
            && ["host", "hostaddr", "dbname"]
                .iter()
                .all(|it| address.value(it).is_none())
        {
            return Err(AddressError::Nothing);
        }
        if let Some(user) = self.var("USER").or_else(|| self.var("LOGNAME")) {
            address.add("user", &user);
        }
        self.add_password(&mut address)?;
        Ok(address.finish())
    }

    fn var(&self, variable: &str) -> Option<String> {
        (self.variable)(variable)
    }

    fn home_file(&self, file: &str) -> Option<PathBuf> {
        self.var("HOME").map(|home| Path::new(&home).join(file))
    }

    /// Adds the password from the user's password file, unless the connection string has a password
    /// or names a `passfile` on the node.
    fn add_password(&self, address: &mut TypedAddress) -> Result<(), AddressError> {
        let file = self.var("PGPASSFILE").map(PathBuf::from);
        let file = file
            .or_else(|| self.home_file(".pgpass"))
            .filter(|file| file.is_file());
        let has_one = ["password", "passfile"]
            .iter()
            .any(|it| address.value(it).is_some());
        let Some(file) = file.filter(|_| !has_one) else {
            return Ok(());
        };
        let config = Config::parse(&address.finish())?;
        match password_from_file(&file, &config) {
            Ok(Some(password)) => address.add("password", password.expose()),
            Ok(None) => {}
            // Only warn, as libpq does, because the login may not need a password.
            Err(PgError::Authentication(why)) => output::stderr(&format!("warning: {why}\n")),
            Err(error) => output::stderr(&format!("warning: {error}\n")),
        }
        Ok(())
    }

    /// Returns a service's parameters. The user's service file takes precedence over the
    /// system-wide one.
    fn service(&self, service: &str) -> Result<Vec<(String, String)>, AddressError> {
        let own = self.var("PGSERVICEFILE").map(PathBuf::from);
        let own = own.or_else(|| self.home_file(".pg_service.conf"));
        let directory = self.var("PGSYSCONFDIR").map(PathBuf::from);
        let directories = match directory {
            Some(directory) => vec![directory],
            None => SYSTEM_DIRECTORIES.iter().map(PathBuf::from).collect(),
        };
        let common = directories.iter().map(|it| it.join("pg_service.conf"));
        let files: Vec<_> = own.into_iter().chain(common).collect();
        for file in &files {
            let text = match pgcapture_actors::settings_file::read_to_string(file) {
                Ok(text) => text,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => {
                    return Err(AddressError::Unreadable(file.display().to_string(), error));
                }
            };
            if let Some(parameters) = section(&text, service) {
                return Ok(parameters);
            }
        }
        let files: Vec<_> = files
            .iter()
            .map(|file| file.display().to_string())
            .collect();
        Err(AddressError::NoService(
            service.to_owned(),
            files.join(", "),
        ))
    }
}

/// Makes the value of a file parameter an absolute path, so that it does not depend on the working
/// directory.
fn absolute_if_file(name: &str, value: String) -> String {
    let is_file = matches!(
        name,
        "sslcert" | "sslkey" | "sslrootcert" | "sslcrl" | "sslcrldir"
    );
    let absolute = || {
        std::path::absolute(&value)
            .ok()?
            .into_os_string()
            .into_string()
            .ok()
    };
    match is_file && value != "system" {
        true => absolute().unwrap_or(value),
        false => value,
    }
}

/// Finds the section `[name]` and parses its `parameter=value` lines.
fn section(text: &str, name: &str) -> Option<Vec<(String, String)>> {
    let lines = text.lines().map(str::trim);
    let mut lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let is_title = |line: &str| line.starts_with('[') && line.ends_with(']');
    lines.find(|line| is_title(line) && line.trim_matches(['[', ']']) == name)?;
    let lines = lines.take_while(|line| !is_title(line));
    let pairs = lines.filter_map(|line| line.split_once('='));
    let pairs = pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
    Some(pairs.collect())
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _};

    use super::*;

    fn complete(typed: &str, variables: &[(&str, &str)]) -> Result<String, AddressError> {
        let variables: BTreeMap<_, _> = variables.iter().copied().collect();
        let variable = |name: &str| variables.get(name).map(|&value| value.to_owned());
        let person = UserEnv {
            variable: &variable,
        };
        person.complete(typed)
    }

    #[test]
    fn environment_variables_fill_in_missing_parameters() {
        let variables = [
            ("PGHOST", "db"),
            ("PGPORT", "5433"),
            ("PGUSER", "cdc"),
            ("PGSSLMODE", "require"),
            ("PGCONNECT_TIMEOUT", "3"),
            ("USER", "me"),
        ];
        let url = complete("postgres://other/shop", &variables).unwrap();
        assert_eq!(
            url,
            "postgres://other/shop?port=5433&user=cdc&sslmode=require"
        );
        let config = Config::parse(&complete("", &variables).unwrap()).unwrap();
        let expected = "postgres://cdc@db:5433/cdc?sslmode=require";
        assert_eq!(config.redacted(), expected);
        let output = "postgres://u@h:1/d?sslmode=disable";
        assert_eq!(complete(output, &variables).unwrap(), output);
        let nothing = complete("", &[("USER", "me")]).unwrap_err();
        assert!(nothing.to_string().contains("PGHOST"), "{nothing}");
    }

    #[test]
    fn a_service_overrides_variables_and_the_address_overrides_the_service() {
        let home = tempfile::tempdir().unwrap();
        let text =
            "# mine\n[other]\nhost=no\n\n[shop]\nhost=db\nport = 5433\nuser=svc\n[last]\nhost=no";
        fs::write(home.path().join(".pg_service.conf"), text).unwrap();
        let variables = [
            ("HOME", home.path().to_str().unwrap()),
            ("PGHOST", "env"),
            ("PGDATABASE", "d"),
        ];
        let url = complete("postgres://me@/?service=shop", &variables).unwrap();
        assert_eq!(url, "postgres://me@/?host=db&port=5433&dbname=d");
        let by_name = complete("service=shop", &variables).unwrap();
        assert_eq!(by_name, "host='db' port='5433' user='svc' dbname='d'");
        let error = complete("service=gone", &variables)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("no service \"gone\"") && error.contains(".pg_service.conf"),
            "{error}"
        );
    }

    #[test]
    fn the_users_password_file_is_read() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".pgpass");
        fs::write(&file, "db:5432:*:u:p w\n").unwrap();
        let rights = |mode| fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        rights(0o600);
        let variables = [("HOME", home.path().to_str().unwrap())];
        let typed = "postgres://u@db/shop";
        assert_eq!(
            complete(typed, &variables).unwrap(),
            format!("{typed}?password=p%20w")
        );
        // A `passfile` in the connection string refers to a file on the node.
        let named = "postgres://u@db/shop?passfile=/etc/pgpass";
        assert_eq!(complete(named, &variables).unwrap(), named);
        rights(0o644);
        assert_eq!(complete(typed, &variables).unwrap(), typed);
    }
}
