//! Images and layers, with the real qemu-img.

mod import;
mod layers;
