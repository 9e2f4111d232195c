//! Lists statements about routes, each of them once.

use std::cmp::Reverse;
use std::collections::HashMap;

use anstyle::Style;

use crate::cli::screen::{BOLD, Screen};

/// Statements about one subject, each with the positions of the routes to which it applies.
#[derive(Debug, Default)]
pub(super) struct Statements(HashMap<String, Statement>);

#[derive(Debug)]
struct Statement {
    /// The number of statements that were added before this one.
    position: usize,
    /// In ascending order.
    routes: Vec<usize>,
}

impl Statements {
    /// Adds the statements about a route. Routes must be added in order.
    pub(super) fn add(&mut self, route: usize, texts: impl IntoIterator<Item = String>) {
        for text in texts {
            let position = self.0.len();
            let routes = Vec::new();
            let statement = self.0.entry(text).or_insert(Statement { position, routes });
            statement.routes.push(route);
        }
    }

    /// Formats the statements below `title`, the commonest first. `names` has all routes.
    pub(super) fn render(&self, screen: Screen, title: &str, names: &[&str]) -> String {
        let mut all = Vec::from_iter(&self.0);
        all.sort_by_key(|(_, statement)| (Reverse(statement.routes.len()), statement.position));
        let mut lines = vec![screen.paint(BOLD, title)];
        for (text, statement) in all {
            let text = match names {
                [_] => text.clone(),
                _ => format!("{}: {text}", subjects(&statement.routes, names)),
            };
            lines.push(screen.paragraph(Style::new(), " ", &text, 4));
        }
        lines.join("\n")
    }
}

/// Names some routes, or the others if that is shorter.
fn subjects(routes: &[usize], names: &[&str]) -> String {
    let others = names.len() - routes.len();
    if others == 0 {
        return "all routes".to_owned();
    }
    if routes.len() <= others + 2 {
        return Vec::from_iter(routes.iter().map(|route| names[*route])).join(", ");
    }
    let others = (0..names.len()).filter(|route| routes.binary_search(route).is_err());
    let others = Vec::from_iter(others.map(|route| names[route]));
    format!("all routes except {}", others.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statement_names_its_routes_in_the_shortest_way() {
        let names = ["a", "b", "c", "d", "e"];
        let mut statements = Statements::default();
        for (route, name) in names.into_iter().enumerate() {
            let own = if name == "b" { "rare" } else { "usual" };
            statements.add(route, [own, "common"].map(str::to_owned));
        }
        assert_eq!(
            statements.render(Screen::default(), "Title", &names),
            "Title\n  all routes: common\n  all routes except b: usual\n  b: rare"
        );
    }
}
