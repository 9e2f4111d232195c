//! Follows the paths of an expression through the schema of `protobuf`.
//!
//! `has()` of a misspelled field and the comparison of an enum with a name are false for every
//! message, so a route would filter them all.

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, LiteralValue, operators};
use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use weida_engine::config::nearest;

use super::well_known::{CONTENT, WellKnown};
use crate::rewrite::{ACCUMULATOR, operands, selected_from, without_charges};

/// The error for an expression that does not fit the type of `protobuf`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SchemaError {
    /// A message lacks a field.
    #[error("the type `{message}` has no field `{field}`")]
    UnknownField {
        /// The full name of the message type.
        message: String,
        /// The name in the expression.
        field: String,
        /// The name of a field that is spelled similarly.
        similar: Option<String>,
    },
    /// A field is selected from a list, or from a value that has no fields. Contains its name.
    #[error("by the schema, the value before `{0}` has no fields")]
    NoFields(String),
    /// An enum is compared with text.
    #[error("the enum `{enumeration}` is read as a number, so it never equals {text:?}")]
    EnumName {
        /// The full name of the enum.
        enumeration: String,
        /// The text in the expression.
        text: String,
        /// The number of the value that has this name.
        number: Option<i32>,
    },
}

impl SchemaError {
    /// Returns advice on how to fix the expression.
    #[must_use]
    pub fn help(&self) -> String {
        match self {
            Self::UnknownField {
                similar: Some(name),
                ..
            } => format!("did you mean `{name}`?"),
            Self::UnknownField { .. } => "write the name as in the `.proto` file".to_owned(),
            Self::NoFields(_) => {
                "a repeated field is a list, and a wrapper or a timestamp is a plain value"
                    .to_owned()
            }
            Self::EnumName {
                number: Some(number),
                ..
            } => format!("write its number, {number}"),
            Self::EnumName { .. } => "write the value's number from the `.proto` file".to_owned(),
        }
    }
}

/// What the schema tells about a value.
#[derive(Clone)]
enum Shape {
    Message(MessageDescriptor),
    Enum(EnumDescriptor),
    Scalar,
    List(Box<Self>),
    Map(Box<Self>),
    Unknown,
}

impl Shape {
    fn of_message(message: &MessageDescriptor) -> Self {
        match (WellKnown::of(message), message.get_field(CONTENT)) {
            (None, _) => Self::Message(message.clone()),
            (Some(WellKnown::Timestamp), _) => Self::Scalar,
            // The definition comes from the user's file, and could refer to itself.
            (Some(WellKnown::Wrapper), Some(field)) if field.kind().as_message().is_none() => {
                Self::Scalar
            }
            (Some(WellKnown::Wrapper | WellKnown::Value), _) => Self::Unknown,
        }
    }

    fn of_field(field: &FieldDescriptor) -> Self {
        let element = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                return Self::Map(Box::new(Self::of_field(&entry.map_entry_value_field())));
            }
            Kind::Message(message) => Self::of_message(&message),
            Kind::Enum(enumeration) => Self::Enum(enumeration),
            _ => Self::Scalar,
        };
        if field.is_list() {
            Self::List(Box::new(element))
        } else {
            element
        }
    }

    /// Returns the shape of a field, or of an element if its `name` is no literal text.
    fn select(self, name: Option<&str>) -> Result<Self, SchemaError> {
        match (self, name) {
            (Self::Message(message), Some(name)) => match message.get_field_by_name(name) {
                Some(field) => Ok(Self::of_field(&field)),
                None => Err(unknown_field(&message, name)),
            },
            (Self::Map(element), _) | (Self::List(element), None) => Ok(*element),
            (Self::Enum(_) | Self::Scalar | Self::List(_), Some(name)) => {
                Err(SchemaError::NoFields(name.to_owned()))
            }
            (Self::Unknown, _) | (Self::Message(_) | Self::Enum(_) | Self::Scalar, None) => {
                Ok(Self::Unknown)
            }
        }
    }

    fn element(self) -> Self {
        match self {
            Self::List(element) => *element,
            _ => Self::Unknown,
        }
    }

    /// Fails if this is an enum, and `other` is text.
    fn compare_with(&self, other: &IdedExpr) -> Result<(), SchemaError> {
        let (Self::Enum(enumeration), Some(text)) = (self, literal_text(other)) else {
            return Ok(());
        };
        Err(SchemaError::EnumName {
            enumeration: enumeration.full_name().to_owned(),
            text: text.to_owned(),
            number: enumeration
                .get_value_by_name(text)
                .map(|value| value.number()),
        })
    }
}

fn unknown_field(message: &MessageDescriptor, name: &str) -> SchemaError {
    let fields = Vec::from_iter(message.fields());
    let similar = nearest(name, fields.iter().map(FieldDescriptor::name));
    SchemaError::UnknownField {
        message: message.full_name().to_owned(),
        field: name.to_owned(),
        similar: similar.map(str::to_owned),
    }
}

fn literal_text(tree: &IdedExpr) -> Option<&str> {
    match &without_charges(tree).expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner()),
        _ => None,
    }
}

/// Validates a rewritten tree in which `protobuf` has the type `message`.
pub(super) fn check(tree: &IdedExpr, message: &MessageDescriptor) -> Result<(), SchemaError> {
    let variables = vec![("protobuf", Shape::of_message(message))];
    Checker { variables }.visit(tree).map(drop)
}

struct Checker<'a> {
    /// `protobuf`, and then the variables of the enclosing loops.
    variables: Vec<(&'a str, Shape)>,
}

impl<'a> Checker<'a> {
    fn visit(&mut self, tree: &'a IdedExpr) -> Result<Shape, SchemaError> {
        let expr = &without_charges(tree).expr;
        if let Expr::Comprehension(node) = expr {
            return self.visit_loop(node);
        }
        let operands = operands(expr);
        let shapes = operands.iter().map(|operand| self.visit(operand));
        let mut shapes = shapes.collect::<Result<Vec<_>, _>>()?;
        match expr {
            Expr::Ident(name) => {
                let variable = self.variables.iter().rfind(|(known, _)| known == name);
                Ok(variable.map_or(Shape::Unknown, |(_, shape)| shape.clone()))
            }
            Expr::Select(select) => {
                let field = shapes.swap_remove(0).select(Some(&select.field))?;
                Ok(if select.test { Shape::Unknown } else { field })
            }
            Expr::Call(_) if selected_from(expr).is_some() => {
                let name = operands.get(1).and_then(|key| literal_text(key));
                shapes.swap_remove(0).select(name)
            }
            Expr::Call(call) => shape_of_call(call, &shapes),
            // This is how a macro appends to its result.
            Expr::List(_) if shapes.len() == 1 => Ok(Shape::List(Box::new(shapes.swap_remove(0)))),
            _ => Ok(Shape::Unknown),
        }
    }

    fn visit_loop(&mut self, node: &'a ComprehensionExpr) -> Result<Shape, SchemaError> {
        let element = self.visit(&node.iter_range)?.element();
        let init = self.visit(&node.accu_init)?;
        let level = self.variables.len();
        self.variables.push((&node.accu_var, init));
        self.variables.push((&node.iter_var, element));
        let step = self.visit(&node.loop_step)?;
        self.visit(&node.result)?;
        self.variables.truncate(level);
        Ok(if is_accumulator(&node.result) {
            step
        } else {
            Shape::Unknown
        })
    }
}

fn is_accumulator(tree: &IdedExpr) -> bool {
    matches!(&tree.expr, Expr::Ident(name) if name == ACCUMULATOR)
}

/// Validates a call whose receiver and arguments have these `shapes`.
fn shape_of_call(call: &CallExpr, shapes: &[Shape]) -> Result<Shape, SchemaError> {
    match (call.func_name.as_str(), call.args.as_slice(), shapes) {
        (operators::EQUALS | operators::NOT_EQUALS, [left, right], [first, second]) => {
            first.compare_with(right)?;
            second.compare_with(left)?;
        }
        (operators::IN, [left, right], [first, second]) => {
            second.clone().element().compare_with(left)?;
            if let Expr::List(list) = &right.expr {
                list.elements
                    .iter()
                    .try_for_each(|element| first.compare_with(element))?;
            }
        }
        ("orValue" | "value", _, [content, ..]) => return Ok(content.clone()),
        // The steps of `map` and `filter`.
        (operators::ADD, [result, _], [_, step])
        | (operators::CONDITIONAL, [_, _, result], [_, step, _])
            if is_accumulator(result) =>
        {
            return Ok(step.clone());
        }
        _ => {}
    }
    Ok(Shape::Unknown)
}
