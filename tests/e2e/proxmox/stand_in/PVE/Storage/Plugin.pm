# The base class of storage plugins: the layout of folders, and the header of a stream.
package PVE::Storage::Plugin;

use v5.36;

our @SHARED_STORAGE;

my %FOLDERS = (images => 'images', iso => 'template/iso');

our $LOCK_TAKEN_S = 0;    # How long others would keep the storage lock.

sub cluster_lock_storage ($class, $storeid, $shared, $timeout_s, $work, @arguments) {
    die "no lock in time\n" if $LOCK_TAKEN_S > ($timeout_s || 10);
    return scalar($work->(@arguments));
}

sub check_config ($class, $storeid, $config, @) { return {%$config} }

# Returns: kind, name, owner, template's name, template's owner, whether a template, format.
sub parse_volname ($class, $volname) {
    return ('iso', $1, (undef) x 4, 'raw') if $volname =~ m{\Aiso/([^/]+)\z};
    $volname =~ m{\A(?<owner>\d+)/(?<name>(?<base>base-)?[^/\s]+\.(?<format>raw|qcow2|vmdk))\z}
        or die "unable to parse '$volname'\n";
    return ('images', $+{name}, $+{owner}, undef, undef, $+{base}, $+{format});
}

sub get_subdir ($class, $scfg, $kind) { return "$scfg->{path}/$FOLDERS{$kind}" }

sub filesystem_path ($class, $scfg, $volname) {
    my ($kind, $name, $owner) = $class->parse_volname($volname);
    return (join('/', $class->get_subdir($scfg, $kind), $owner // (), $name), $owner, $kind);
}

sub path ($class, $scfg, $volname, $storeid, $snap = undef) {
    return $class->filesystem_path($scfg, $volname, $snap);
}

sub write_common_header ($fh, $size) { return syswrite($fh, pack('Q<', $size)) }

sub read_common_header ($fh) {
    sysread($fh, my $header, 8) == 8 or die "the stream has no header\n";
    return unpack('Q<', $header);
}

1;
