# Calls the plugin as a daemon of Proxmox VE does: one long-lived process with `perl -T`.
#
# Each line of input is [METHOD, ARGUMENTS, VARIABLES], and is answered by a line with `results` or
# `error`. An argument {"open": [MODE, PATH]} becomes a file handle. VARIABLES hold for that call.
use v5.36;

use JSON::PP;
use Scalar::Util qw(tainted);

use PVE::Storage;

my $PLUGIN = 'PVE::Storage::Custom::SheepfsPlugin';

sub untainted ($text) { return ($text =~ /\A(.*)\z/s)[0] }

sub has_taint ($value) {
    return grep { has_taint($_) } @$value if ref($value) eq 'ARRAY';
    return grep { has_taint($_) } values %$value if ref($value) eq 'HASH';
    return tainted($value);
}

sub argument ($value) {
    return $value if ref($value) ne 'HASH' || !$value->{open};
    open(my $fh, $value->{open}[0], $value->{open}[1]) or die "cannot open a stream: $!\n";
    return $fh;
}

# Proxmox's own get_subdir adds `content-dirs`, which is not an option of ours and so is not saved.
sub keys_in ($arguments) {
    my @keys = map { sort keys %$_ } grep { ref($_) eq 'HASH' } @$arguments;
    return join(',', grep { $_ ne 'content-dirs' } @keys);
}

sub call ($method, $arguments, $variables) {
    if (my ($name) = keys %$variables) {
        no strict 'refs';
        local ${ $name =~ /::/ ? $name : "${PLUGIN}::$name" } = delete $variables->{$name};
        return call($method, $arguments, $variables);
    }
    my $before = keys_in($arguments);
    my @results = $PLUGIN->$method(map { argument($_) } @$arguments);
    die "the storage's settings have changed\n" if keys_in($arguments) ne $before;
    return @results;
}

sub is_shared (@) { return scalar(grep { $_ eq 'sheepfs' } @PVE::Storage::Plugin::SHARED_STORAGE) }

sub locked ($class, $timeout_s, $method) {
    return $class->cluster_lock_storage('vdis', 1, $timeout_s, $class->can($method), $class);
}

sub without_programs ($class, $method, @arguments) {
    local $ENV{PATH} = '/nonexistent';
    return $class->$method(@arguments);
}

die "run this with perl -T\n" if !${^TAINT};
$ENV{PATH} = untainted($ENV{PATH});
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
require(untainted($ARGV[0])) if !$PLUGIN->can('type');
STDOUT->autoflush(1);

while (my $line = <STDIN>) {
    my @warnings;
    local $SIG{__WARN__} = sub ($text) { push @warnings, $text };
    my $answer = eval {
        my @results = call(decode_json(untainted($line))->@*);
        die "a result is tainted\n" if has_taint(\@results);
        +{ results => \@results };
    } // { error => "$@" };
    say encode_json({ %$answer, warnings => \@warnings });
}
