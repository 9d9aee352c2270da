# Stands in for Proxmox VE, which cannot be installed here. These modules are our own, and have
# only what the plugin needs.
package PVE::Storage;

use v5.36;

use PVE::Storage::Plugin;

our $VERSION_OF_API = 15;

sub APIVER () { return $VERSION_OF_API }

1;
