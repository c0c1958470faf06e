//! Breadth-first search for augmenting paths.

/// The replica or the leadership of the shard with index `range` passes from one vertex to another.
#[derive(Clone, Copy)]
pub struct Edge {
    pub from: usize,
    pub to: usize,
    pub range: usize,
}

/// The state of a search. Most searches end after a few vertices, so a restart touches only those.
pub struct PathSearch {
    /// The edge by which each vertex was reached.
    parents: Vec<Option<Edge>>,
    /// The vertices that were reached, in order, from the start.
    pub reached: Vec<usize>,
    expanded: usize,
}

impl PathSearch {
    pub fn new(vertices: usize) -> PathSearch {
        PathSearch { parents: vec![None; vertices], reached: Vec::new(), expanded: 0 }
    }

    pub fn restart(&mut self, start: usize) {
        self.reached.drain(..).for_each(|vertex| self.parents[vertex] = None);
        self.reached.push(start);
        self.expanded = 0;
    }

    /// Returns the next vertex whose edges the caller has to follow.
    pub fn next_vertex(&mut self) -> Option<usize> {
        let vertex = *self.reached.get(self.expanded)?;
        self.expanded += 1;
        Some(vertex)
    }

    /// Returns whether `edge` reaches a new vertex.
    #[inline]
    pub fn follow(&mut self, edge: Edge) -> bool {
        let is_new = self.parents[edge.to].is_none() && edge.to != self.reached[0];
        if is_new {
            self.parents[edge.to] = Some(edge);
            self.reached.push(edge.to);
        }
        is_new
    }

    /// Returns the path from the start to `vertex`, last edge first.
    pub fn path_to(&self, vertex: usize) -> Vec<Edge> {
        std::iter::successors(self.parents[vertex], |edge| self.parents[edge.from]).collect()
    }
}
