"""Rules for the project as a whole: layout, public names, portability, and budgets of function calls."""
