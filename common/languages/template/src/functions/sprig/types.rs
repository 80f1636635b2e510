//! Defaults, conditions and the types of values.

use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{list_of, string, text};
use crate::functions::collections::is_same;
use crate::functions::{CallResult, Cost, MANY, Table};

pub const TABLES: &[Table] = &[
    (
        Cost::Constant,
        &[
            ("default", 1, MANY, |_, args| Ok(args.get(1).filter(|given| given.is_true()).unwrap_or(&args[0]).clone())),
            ("empty", 1, 1, |_, args| Ok(Value::Bool(!args[0].is_true()))),
            ("coalesce", 0, MANY, |_, args| Ok(args.iter().find(|arg| arg.is_true()).cloned().unwrap_or(Value::Nil))),
            ("all", 0, MANY, |_, args| Ok(Value::Bool(args.iter().all(Value::is_true)))),
            ("any", 0, MANY, |_, args| Ok(Value::Bool(args.iter().any(Value::is_true)))),
            ("ternary", 3, 3, |_, args| Ok(args[usize::from(!args[2].is_true())].clone())),
            ("fail", 1, 1, |_, args| Err(EvalError::new(string(&args[0])?))),
            ("kindOf", 1, 1, |_, args| text(kind(&args[0]))),
            ("kindIs", 2, 2, |_, args| Ok(Value::Bool(string(&args[0])? == kind(&args[1])))),
            ("typeOf", 1, 1, |_, args| text(type_name(&args[0]))),
            ("typeIs", 2, 2, type_is),
            // It differs only for pointers.
            ("typeIsLike", 2, 2, type_is),
        ],
    ),
    (
        Cost::Deep,
        &[
            ("deepEqual", 2, 2, |_, args| Ok(Value::Bool(is_same(&args[0], &args[1])))),
            ("deepCopy", 1, 1, |c, args| deep_copy(c, &args[0])),
        ],
    ),
];

/// Go's name for what the value is made of.
fn kind(value: &Value) -> &'static str {
    match value {
        Value::Nil => "invalid",
        Value::List(_) => "slice",
        Value::Map(_) => "map",
        _ if value.as_exact_number().is_some() => "string",
        Value::Record(_) | Value::Scratch(_) => "struct",
        plain => plain.kind(),
    }
}

fn type_name(value: &Value) -> &'static str {
    if matches!(value, Value::Nil) { "<nil>" } else { value.kind() }
}

fn type_is(_: &mut Context<'_>, args: &[Value]) -> CallResult {
    Ok(Value::Bool(string(&args[0])? == type_name(&args[1])))
}

fn deep_copy(context: &mut Context<'_>, value: &Value) -> CallResult {
    let copy = match value {
        Value::List(list) => {
            list_of(list.items().iter().map(|item| deep_copy(context, item)).collect::<Result<_, _>>()?)?
        }
        Value::Map(map) => {
            let mut entries = (*map.entries()).clone();
            for item in entries.values_mut() {
                *item = deep_copy(context, item)?;
            }
            map.with_entries(entries)?
        }
        immutable => return Ok(immutable.clone()),
    };
    context.budget.allocate(copy.new_bytes())?;
    Ok(copy)
}
