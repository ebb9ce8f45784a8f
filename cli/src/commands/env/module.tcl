#%Module1.0
# From `hfcache env --module`.
module-whatis "Shared Hugging Face cache"
set printed ""
set has_failed [catch {
    set pipe [open [list | "@PROGRAM@" env --mount "@MOUNT@" --shell tcl 2>@stderr]]
    set printed [read $pipe]
    close $pipe
}]
eval $printed
if {$has_failed && [module-info mode load]} {
    # Without any variables, programs would use the Hub itself.
    if {$printed eq ""} {
        if {[info exists ::env(HF_ENDPOINT)] && ![string match @FAILED@* $::env(HF_ENDPOINT)]} {
            setenv HFCACHE_SAVED_HF_ENDPOINT $::env(HF_ENDPOINT)
        }
        setenv HF_ENDPOINT "@NO_ANSWER@"
        setenv HF_HUB_CACHE "@NOWHERE@/hub"
    }
    # An error would discard the variables, so the command fails in another way.
    if {[info exists ::env(LMOD_VERSION)]} {
        puts stderr "hfcache env has failed"
        puts stdout "false"
    } else {
        reportError "hfcache env has failed"
    }
}
