//! Recognition of the variables that look like credentials. They become secrets, whose values are masked in a job's
//! output, so ordinary settings such as `METRIC_KEY=eval_loss` must not match.

use scheduler_job::variables::SECRET_NAMES;
use std::path::Path;

/// Anywhere in a name.
const NAME_PARTS: [&str; 11] = [
    "ACCESS_KEY",
    "API_KEY",
    "APIKEY",
    "AUTHORIZATION",
    "CREDENTIAL",
    "PASSPHRASE",
    "PASSW",
    "PRIVATE_KEY",
    "SECRET",
    "SSHPASS",
    "WEBHOOK",
];
/// Whole words of a name.
const NAME_WORDS: [&str; 10] =
    ["AUTH", "COOKIE", "CREDS", "DSN", "JWT", "PASS", "PAT", "PW", "SIG", "SIGNATURE"];
/// A name with such an ending describes a credential, but holds none.
const PUBLIC_ENDINGS: [&str; 8] = ["_DIR", "_FILE", "_METHOD", "_MODE", "_NAME", "_PATH", "_SOCK", "_TYPE"];
/// The starts of the tokens of Hugging Face, GitHub, GitLab, OpenAI, Slack, AWS and Firefly, and of any JWT.
const VALUE_PREFIXES: [&str; 13] = [
    "hf_",
    "ghp_",
    "gho_",
    "ghs_",
    "github_pat_",
    "glpat-",
    "sk-",
    "xox",
    "AKIA",
    "ASIA",
    "fft_",
    "ffk_",
    "eyJ",
];
/// A token has at least this many letters and digits in a row, which no word has.
const MIN_RANDOM_CHARS: usize = 16;
/// A shorter value within a list of options is a setting.
const MIN_EMBEDDED_BYTES: usize = 8;

pub(crate) fn is_credential(name: &str, value: &str) -> bool {
    // Exported shell functions are code, in which `key=$1` is no credential.
    if name == SECRET_NAMES || name.starts_with("BASH_FUNC_") {
        return false;
    }
    let options = value.split(['?', '&', ';', ',', ' ', '\n']).filter_map(|option| option.split_once('='));
    let mut options = options.filter(|(_, value)| value.len() >= MIN_EMBEDDED_BYTES);
    is_named_as_secret(name, value)
        || is_token(value)
        || has_login(value)
        // curl takes a proxy without a scheme.
        || (name.to_ascii_lowercase().ends_with("_proxy") && has_login(&format!("http://{value}")))
        || value.contains("PRIVATE KEY-----")
        || value.contains("Authorization")
        || options.any(|(name, value)| is_named_as_secret(name, value))
}

fn is_named_as_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase().replace('-', "_");
    let is_switch = ["", "0", "1", "true", "false"].iter().any(|word| value.eq_ignore_ascii_case(word));
    let is_special_token = value.starts_with(['<', '[']) && value.ends_with(['>', ']']);
    let is_column = value.len() <= 24 && value.chars().all(|c| c.is_ascii_lowercase() || "_/.".contains(c));
    let is_secret_word = |word: &str| {
        NAME_WORDS.contains(&word)
            || (word == "PWD" && name != word)
            || (word.ends_with("TOKEN") && !is_special_token)
            || ((word.ends_with("KEY") || word == "KEYS") && !is_column)
    };
    let has_secret_name = NAME_PARTS.iter().any(|part| name.contains(part))
        || name.split(|c: char| !c.is_ascii_alphabetic()).any(is_secret_word);
    // A random value may start with a slash too.
    let is_path = || value.starts_with('/') && Path::new(value).exists();
    has_secret_name && !is_switch && !PUBLIC_ENDINGS.iter().any(|end| name.ends_with(end)) && !is_path()
}

fn is_token(value: &str) -> bool {
    let has_random_part =
        value.split(|c: char| !c.is_ascii_alphanumeric()).any(|run| run.len() >= MIN_RANDOM_CHARS);
    let is_webhook = value.starts_with("https://") && value.contains("hooks");
    has_random_part && (is_webhook || VALUE_PREFIXES.iter().any(|prefix| value.starts_with(prefix)))
}

/// Whether a URL in the value has a password, or an HTTP URL has a user, which is often a token.
fn has_login(value: &str) -> bool {
    value.match_indices("://").any(|(at, _)| {
        let url = value[at + 3..].split_whitespace().next().unwrap_or_default();
        let Some((login, _)) = url.split_once('@') else { return false };
        let is_http = value[..at].ends_with("http") || value[..at].ends_with("https");
        // A password may contain a slash, but a port or a path before the @ is no login.
        match login.split_once(':') {
            Some((user, rest)) => {
                !user.contains('/')
                    && rest.split_once('/').is_none_or(|(port, _)| port.parse::<u16>().is_err())
            }
            None => is_http && !login.contains('/'),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(variable: &str) -> bool {
        variable.split_once('=').is_some_and(|(name, value)| is_credential(name, value))
    }

    #[test]
    fn credentials_are_recognised_by_name_or_by_value() {
        let token = format!("MINE=hf_{}", "x".repeat(34));
        for variable in [
            "HF_TOKEN=x",
            "hf_token2=x",
            "WANDB_API_KEY=letters",
            "AWS_SECRET_ACCESS_KEY=/missing+1",
            "PGPASSWORD=x",
            "SSHPASS=x",
            "https_proxy=ann:pass@proxy:3128",
            "MYSQL_PWD=x",
            "OPENAI_KEY=a1b2c3",
            &token,
            "DATABASE_URL=postgres://ann:pa/ss@db:5432/runs",
            "REDIS=redis://:pass@cache",
            "PIP_INDEX_URL=https://example.org/a https://abc123@example.org/simple",
            "DATA=https://example.org/a?sv=1&sig=0123456789",
            "STORAGE=AccountName=a;AccountKey=Zm9vYmFy==",
            "ARGS=--lr=1 --api-key=0123456789",
            "ALERTS=https://hooks.example.org/T0/0123456789abcdefgh",
            "DEPLOY=-----BEGIN OPENSSH PRIVATE KEY-----\nx",
        ] {
            assert!(matches(variable), "{variable}");
        }
    }

    #[test]
    fn settings_are_not_credentials() {
        for variable in [
            "TOKENIZERS_PARALLELISM=false",
            "TOKENIZER=meta/llama-3",
            "MAX_TOKENS=100000000",
            "EOS_TOKEN=<|endoftext|>",
            "METRIC_KEY=eval/loss",
            "HF_HUB_DISABLE_IMPLICIT_TOKEN=1",
            "HF_TOKEN_PATH=/missing",
            "GOOGLE_APPLICATION_CREDENTIALS=/proc/self/status",
            "GIT_AUTHOR_EMAIL=ann@example.org",
            "PWD=/missing",
            "CACHE=hf_cache_of_the_large_models",
            "REPO=ssh://git@example.org/a",
            "MODEL=https://example.org:8080/model@v2",
            "LS_COLORS=rs=0:*.key=01;32",
            "FIREFLY_SECRET_ENV=A,B",
            "BASH_FUNC_f%%=() { local token=$argument1; }",
        ] {
            assert!(!matches(variable), "{variable}");
        }
    }
}
