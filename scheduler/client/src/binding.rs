//! The bindings between the options of a job and the fields of its specification.
//!
//! Each module here is one kind of binding. Its `store` sets the field from the option. Its `export` returns the
//! option's value for a job file, or `None` if the file needs no such key.

use crate::{Array, Gpus, Nodes, Predecessor};
use firefly_proto::scheduler::{JobSpec, Pin};
use firefly_types::{ByteSize, Span, job_array};
use scheduler_core::{Constraint, Hardware};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use toml::Value;

/// Declares the options of a job once, for the command line, for job files and for `ff job describe`.
///
/// The structs are ordinary clap arguments, in which a field may end with `=> binding(field)`. That names a module of
/// this file and a field of [`JobSpec`]. Without a field, the binding gets the whole specification. The option's key in
/// a job file is its long name.
macro_rules! job_options {
    ($(
        $(#[$struct_meta:meta])*
        pub struct $name:ident {
            $($(#[$meta:meta])* $vis:vis $option:ident: $type:ty $(=> $binding:ident($($field:ident)?))?,)*
        }
    )*) => {$(
        $(#[$struct_meta])*
        pub struct $name {
            $($(#[$meta])* $vis $option: $type,)*
        }

        impl $name {
            fn store_fields(&self, spec: &mut JobSpec, is_selected: &dyn Fn(&str) -> bool) {
                $($(if is_selected(stringify!($option)) {
                    crate::binding::$binding::store(&self.$option, &mut (*spec)$(.$field)?);
                })?)*
            }

            fn export_fields(spec: &JobSpec, options: &mut toml::Table) {
                $($(if let Some(value) = crate::binding::$binding::export(&(*spec)$(.$field)?) {
                    options.insert(stringify!($option).replace('_', "-"), value);
                })?)*
            }
        }
    )*};
}
pub(crate) use job_options;

/// The default priority.
pub(crate) const NORMAL: i32 = 10;

/// `None` for 0.
fn export_millis(millis: u64) -> Option<Value> {
    (millis > 0).then(|| Span(Duration::from_millis(millis)).to_string().into())
}

fn short_millis(time: Span) -> u32 {
    u32::try_from(time.millis()).unwrap_or(u32::MAX)
}

/// An option of the field's own type.
pub(crate) mod plain {
    use super::*;

    pub(crate) fn store<T: Clone>(option: &T, field: &mut T) {
        field.clone_from(option);
    }

    pub(crate) fn export<T: Clone + Default + PartialEq + Into<Value>>(field: &T) -> Option<Value> {
        (*field != T::default()).then(|| field.clone().into())
    }
}

/// An option whose absence is the field's empty value.
pub(crate) mod optional {
    pub(crate) use super::plain::export;

    pub(crate) fn store<T: Clone + Default>(option: &Option<T>, field: &mut T) {
        *field = option.clone().unwrap_or_default();
    }
}

/// A list to which the command line adds, instead of replacing that of a file.
pub(crate) mod appended {
    pub(crate) use super::plain::export;

    pub(crate) fn store(option: &[String], field: &mut Vec<String>) {
        field.extend_from_slice(option);
    }
}

/// A sorted list without duplicates.
pub(crate) mod unique {
    pub(crate) use super::plain::export;
    use super::*;

    pub(crate) fn store(option: &[String], field: &mut Vec<String>) {
        *field = option.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect();
    }
}

pub(crate) mod path {
    pub(crate) use super::plain::export;

    pub(crate) fn store(option: &Option<std::path::PathBuf>, field: &mut String) {
        *field = option.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
    }
}

pub(crate) mod bytes {
    use super::*;

    pub(crate) fn store(option: &ByteSize, field: &mut u64) {
        *field = option.0;
    }

    pub(crate) fn export(field: &u64) -> Option<Value> {
        (*field > 0).then(|| ByteSize(*field).exact().into())
    }
}

/// Declares the bindings of the options that each set one part of the job's [`Hardware`].
macro_rules! hardware_bindings {
    ($($name:ident: $part:ident = |$option:ident: $type:ty| $stored:expr, $exported:expr;)*) => {$(
        pub(crate) mod $name {
            use super::*;

            pub(crate) fn store($option: &$type, field: &mut String) {
                *field = Hardware { $part: $stored, ..field.clone().into() }.into();
            }

            pub(crate) fn export(field: &str) -> Option<Value> {
                let Hardware { $part, .. } = field.to_owned().into();
                $exported
            }
        }
    )*};
}

hardware_bindings! {
    gpu_types: gpu_types = |list: Option<String>| list.iter().flat_map(|list| list.split(',')).map(Into::into).collect(),
        plain::export(&gpu_types.join(","));
    gpu_memory: gpu_memory_bytes = |size: Option<ByteSize>| size.map_or(0, |size| size.0), bytes::export(&gpu_memory_bytes);
    mixed_gpus: is_mixed = |flag: bool| *flag, plain::export(&is_mixed);
    constraint: constraint = |given: Option<Constraint>| given.clone().unwrap_or_default(),
        plain::export(&constraint.to_string());
}

pub(crate) mod millis {
    use super::*;

    pub(crate) fn store(option: &Option<Span>, field: &mut u64) {
        *field = option.map_or(0, Span::millis);
    }

    pub(crate) fn export(field: &u64) -> Option<Value> {
        export_millis(*field)
    }
}

/// A duration for a field in which 0 selects the site's default.
pub(crate) mod nonzero_millis {
    pub(crate) use super::millis::export;
    use super::*;

    pub(crate) fn store(option: &Option<Span>, field: &mut u64) {
        *field = option.map_or(0, Span::nonzero_millis);
    }
}

pub(crate) mod grace {
    use super::*;

    pub(crate) fn store(option: &Span, field: &mut u32) {
        *field = short_millis(*option);
    }

    pub(crate) fn export(field: &u32) -> Option<Value> {
        export_millis((*field).into()).or(Some("0s".into()))
    }
}

pub(crate) mod priority {
    use super::*;

    pub(crate) fn store(option: &Option<i32>, field: &mut i32) {
        *field = option.unwrap_or(NORMAL);
    }

    pub(crate) fn export(field: &i32) -> Option<Value> {
        Some((*field).into())
    }
}

/// A signal, for which 0 differs from the option's absence.
pub(crate) mod signal {
    pub(crate) use super::plain::store;
    use super::*;

    pub(crate) fn export(field: &Option<u32>) -> Option<Value> {
        field.map(Value::from)
    }
}

pub(crate) mod node_count {
    use super::*;

    pub(crate) fn store(option: &Option<Nodes>, spec: &mut JobSpec) {
        option.unwrap_or_default().apply(spec);
        // A batch script's number of tasks belongs to its own layout.
        spec.tasks = 0;
    }

    pub(crate) fn export(spec: &JobSpec) -> Option<Value> {
        let nodes = Nodes::of(spec);
        Some(if nodes.is_range() { nodes.to_string().into() } else { nodes.min().into() })
    }
}

pub(crate) mod gpus {
    use super::*;

    pub(crate) fn store(option: &Option<Gpus>, spec: &mut JobSpec) {
        let Gpus { whole, share } = option.unwrap_or_default();
        (spec.gpus_per_node, spec.gpu_share) = (whole, share);
        // Only the count 0 needs to be told apart from none.
        spec.is_shared = *option == Some(Gpus::default());
    }

    pub(crate) fn export(spec: &JobSpec) -> Option<Value> {
        match spec.gpu_share {
            0 => (spec.gpus_per_node > 0 || spec.is_shared).then(|| spec.gpus_per_node.into()),
            _ => Some(spec.gpus().into()),
        }
    }
}

pub(crate) mod ranks {
    use super::*;

    pub(crate) fn store(option: &Option<u32>, spec: &mut JobSpec) {
        (spec.ranks_per_node, spec.tasks) = (option.unwrap_or(1), 0);
    }

    pub(crate) fn export(spec: &JobSpec) -> Option<Value> {
        plain::export(&spec.ranks_per_node)
    }
}

pub(crate) mod suspendable {
    use super::*;

    pub(crate) fn store(option: &Option<Span>, spec: &mut JobSpec) {
        (spec.suspendable, spec.suspend_grace_ms) = (option.is_some(), option.map_or(0, short_millis));
    }

    pub(crate) fn export(spec: &JobSpec) -> Option<Value> {
        spec.suspendable.then(|| export_millis(spec.suspend_grace_ms.into()).unwrap_or(true.into()))
    }
}

pub(crate) mod after {
    use super::*;

    pub(crate) fn store(option: &[Predecessor], spec: &mut JobSpec) {
        spec.after = option.iter().map(|predecessor| predecessor.0.clone()).collect();
        spec.any_dependency = false;
    }

    pub(crate) fn export(spec: &JobSpec) -> Option<Value> {
        plain::export(&spec.after.iter().map(|job| Predecessor(job.clone()).to_string()).collect::<Vec<_>>())
    }
}

pub(crate) mod array {
    use super::*;

    pub(crate) fn store(option: &Option<Array>, spec: &mut JobSpec) {
        option.clone().unwrap_or_default().apply(spec);
    }

    pub(crate) fn export(spec: &JobSpec) -> Option<Value> {
        job_array::format(spec.array.into(), &spec.array_numbers, spec.array_parallel.into()).map(Value::from)
    }
}

pub(crate) mod pins {
    use super::*;

    pub(crate) fn store(option: &[String], field: &mut Vec<Pin>) {
        *field = option.iter().cloned().map(crate::requested_pin).collect();
    }

    /// The job file has the pins as tables, which identify their snapshots too.
    pub(crate) fn export(_: &[Pin]) -> Option<Value> {
        None
    }
}

pub(crate) mod nccl_route {
    use super::*;

    pub(crate) fn store(option: &Option<String>, env: &mut HashMap<String, String>) {
        env.extend(option.clone().map(|route| (scheduler_job::nccl::ROUTE_VARIABLE.into(), route)));
    }

    /// The route is exported with the job's other variables.
    pub(crate) fn export(_: &HashMap<String, String>) -> Option<Value> {
        None
    }
}
