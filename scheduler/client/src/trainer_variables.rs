//! The variables of training libraries that a job inherits from its submitter.

const PREFIXES: [&str; 14] = [
    "ACCELERATE_",
    "CUBLAS_",
    "CUBLASLT_",
    "CUDNN_",
    "DATASETS_",
    "GLOO_",
    "HF_",
    "HUGGINGFACE_",
    "PYTORCH_",
    "TOKENIZERS_",
    "TORCHDYNAMO_",
    "TORCHINDUCTOR_",
    "TRANSFORMERS_",
    "TRITON_",
];
const SECRET_WORDS: [&str; 6] = ["AUTH", "CREDENTIAL", "KEY", "PASS", "SECRET", "TOKEN"];
/// These contain such a word, but no secret.
const PUBLIC: [&str; 3] = ["HF_HUB_DISABLE_IMPLICIT_TOKEN", "HF_TOKEN_PATH", "TOKENIZERS_PARALLELISM"];

/// Secrets are left out, because a job's ordinary variables are stored in clear.
pub(crate) fn is_trainer_setting(name: &str, value: &str) -> bool {
    let has_secret_name = SECRET_WORDS.iter().any(|word| name.contains(word)) && !PUBLIC.contains(&name);
    let is_hub_token = value
        .strip_prefix("hf_")
        .is_some_and(|rest| rest.len() >= 30 && rest.chars().all(char::is_alphanumeric));
    let has_login = value.split_once("://").is_some_and(|(_, address)| address.contains('@'));
    PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !(has_secret_name || is_hub_token || has_login)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_passed_on_and_secrets_are_not() {
        for name in [
            "PYTORCH_ALLOC_CONF",
            "CUBLAS_WORKSPACE_CONFIG",
            "GLOO_SOCKET_IFNAME",
            "TORCHINDUCTOR_CACHE_DIR",
            "TRITON_CACHE_DIR",
            "HF_ENDPOINT",
            "TOKENIZERS_PARALLELISM",
        ] {
            assert!(is_trainer_setting(name, "https://example.org/hf_cache"), "{name}");
        }
        let token = format!("hf_{}", "x".repeat(34));
        for (name, value) in [
            ("HF_TOKEN", "x"),
            ("HF_TOKEN2", "x"),
            ("HUGGINGFACE_API_KEY", "x"),
            ("TRITON_REDIS_PASSWORD", "x"),
            ("HF_WRITE", &token),
            ("HF_ENDPOINT", "https://ann:password@example.org"),
            ("TORCHELASTIC_RUN_ID", "x"),
        ] {
            assert!(!is_trainer_setting(name, value), "{name}");
        }
    }
}
