//! What a new user does first, as the section Start of the manual shows it.

mod first_steps;
mod guide;
mod input_forms;
mod kubernetes;
mod mistakes;
